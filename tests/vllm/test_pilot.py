"""The commands of docs/pilot.md, run in one shell with real vLLM, print the output that the page shows."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import kvmesh
from benchmarks.support.package_path import LINKS
from kvmesh.tools.demo.model import cache_folder
from tests.vllm.servers import PYTHON

PAGE = Path(__file__).parents[2] / "docs/pilot.md"
STEP = re.compile(r"^```bash\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
"""A block of commands, and the block of their output if one follows."""
RELEASE = r"\d+\.\d+\.\d+"
END_OF_STEP = "--- end of step"
ISOLATED = ("unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc")
"""The page's fixed ports are free in a new network namespace, and its background jobs end with the PID namespace."""
PREAMBLE = "set -e; ip link set lo up; mount -t tmpfs tmpfs /dev/shm\n"
"""A private /dev/shm, because the namespace ends before vLLM's children have removed their files there."""


def user_environment(folder):
    """The environment variables of a user who has activated an environment with vLLM and kvmesh."""
    programs = (Path(PYTHON).absolute().parent, Path(sys.executable).parent, os.environ["PATH"])
    return {
        "PATH": os.pathsep.join(map(str, programs)),
        "PYTHONPATH": str(LINKS),
        "COLUMNS": "80",
        "HOME": folder,
        "HF_HOME": str(cache_folder() / "huggingface"),
        "HF_HUB_OFFLINE": "1",
        "VLLM_HOST_IP": "127.0.0.1",
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
    }


def download(model):
    """The network namespace cannot reach the Hub."""
    patterns = ["*.json", "*.txt", "*.safetensors"]
    code = f"import huggingface_hub; huggingface_hub.snapshot_download({model!r}, allow_patterns={patterns})"
    subprocess.run([PYTHON, "-c", code], env=os.environ | {"HF_HOME": str(cache_folder() / "huggingface")}, check=True)


def run_in_one_shell(blocks):
    """The output of each block of commands."""
    script = PREAMBLE + "".join(f"{block}echo '{END_OF_STEP}'\n" for block in blocks)

    with tempfile.TemporaryDirectory() as folder:  # pytest's folders are too long for the path of a unix socket
        ran = subprocess.run(
            ["timeout", "--signal=KILL", "600", *ISOLATED, "bash", "-c", script],
            cwd=folder,
            env=user_environment(folder),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        logs = "".join(f"\n{log.name}:\n{log.read_text()[-3000:]}" for log in Path(folder).glob("*.log"))

    assert ran.returncode == 0, ran.stdout + logs
    return ran.stdout.split(END_OF_STEP)[:-1]


def without_numbers(output):
    """The words of `output`, with numbers and durations replaced: ports and times differ between runs. So does the
    order of doctor's lines of progress, which are left out."""
    output = re.sub(r"^kvmesh: pair .*\n", "", output, flags=re.MULTILINE)
    return re.sub(r"\d[\d.,:]*( ?m?s\b|m\b)?", "N", output).split()


def for_this_build(shown):
    """The page shows a release. A version between releases is longer, and leaves no room for the last column."""
    if ".dev" not in kvmesh.__version__ or " changed\n" not in shown:
        return shown

    narrower = re.sub(r" +\S+$", "", shown, flags=re.MULTILINE)
    return re.sub(rf" {RELEASE} ", f" {kvmesh.__version__.partition('+')[0]} ", narrower)


def cached_tokens(outputs):
    return [int(count) for count in re.findall(r'"cached_tokens":(\d+)', "".join(outputs))]


def test_pilot_commands_reach_a_hit_from_another_node(model):
    commands, shown = zip(*STEP.findall(PAGE.read_text()), strict=True)
    download(model)

    printed = run_in_one_shell(commands)
    print(*printed)

    first_node, second_node, _ = cached_tokens(printed)
    assert first_node == 0
    assert second_node >= 512
    assert re.search(rf"request +0 +0 +0 +{second_node} ", "".join(printed)), "explain attributes the hit to a peer"
    assert cached_tokens(printed) == cached_tokens(shown)
    assert [*map(without_numbers, printed)] == [without_numbers(for_this_build(output)) for output in shown]
