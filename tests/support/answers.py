"""Runs ``kvmesh doctor --answers`` on real engines, and provides two related checkpoints for them."""

import json
from pathlib import Path

from huggingface_hub import close_session, snapshot_download

from kvmesh.tools.demo.model import REPOSITORY, cache_folder


def smollm2(folder, *, is_base=False):
    """A folder with SmolLM2-135M-Instruct. `is_base`: with the base model's weights, and nothing else changed."""

    def downloaded(name):
        files = ["*.json", "merges.txt", "model.safetensors"]
        return Path(snapshot_download(name, cache_dir=cache_folder() / "huggingface/hub", allow_patterns=files))

    files = {file.name: file for file in downloaded(REPOSITORY).iterdir()}
    if is_base:
        files["model.safetensors"] = downloaded(REPOSITORY.removesuffix("-Instruct")) / "model.safetensors"
    close_session()

    folder.mkdir()
    for name, file in files.items():
        (folder / name).symlink_to(file)
    return folder


def check(cluster, agent, *flags):
    """The exit code, and the document of ``--json``."""
    ran = cluster.command("doctor", "--answers", "--json", "--agent", str(agent.socket), *flags, timeout_s=900)
    assert ran.stdout, ran.stderr

    document = json.loads(ran.stdout)
    for row in document["pairs"]:
        figures = {name: round(value, 3) for name, value in row.items() if isinstance(value, float)}
        print(
            row["writer"]["node"], row["reader"]["node"], row["verdict"], figures, row["reason"], row["untried_paths"]
        )
    return ran.returncode, document


def check_pair(cluster, agent, pair):
    """The exit code, and the pair's row."""
    code, document = check(cluster, agent, "--pair", pair)
    [row] = document["pairs"]
    return code, row


def assert_all_passed(code, document):
    """Also with a later turn."""
    assert code == 0, document
    for row in document["pairs"]:
        assert (row["loaded_tokens"], row["untried_paths"].get("decode")) == (3072, None)
