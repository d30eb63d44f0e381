"""The example scripts for the transformers engine and for plain tensors run unmodified against a real agent."""

from __future__ import annotations

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import WhitespaceSplit

from tests.mesh.engines.support import save_tiny_model
from tests.mesh.engines.transformers.vision_models import IMAGE, model_of
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]  # starts an agent, and interpreters that import torch

EXAMPLES = Path(__file__).parents[4] / "examples"


WORDS = "the mill grinds when the tide turns and the wheel goes round "


def run(socket: Path, name: str, *arguments: str, typed: str = "") -> str:
    environment = os.environ | {"KVMESH_SOCKET": str(socket)}
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / name), *arguments],
        input=typed,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env=environment,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_put_get_example_hits_on_second_run(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a")
        first = run(agent.socket, "put_get.py")
        second = run(agent.socket, "put_get.py")
    assert "found 0 of 3 chunks" in first
    assert "stored 3 new chunks" in first
    assert "node a has 3 chunks" in first
    assert "found 3 of 3 chunks" in second


@pytest.mark.model
def test_transformers_example_hits_on_second_run(tmp_path: Path) -> None:
    folder = save_tiny_model(tmp_path / "model", WORDS)
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a")
        first, second = (run(agent.socket, "transformers_generate.py", str(folder), WORDS * 50) for _ in range(2))
        nobody = run(tmp_path / "nobody.sock", "transformers_generate.py", str(folder), WORDS * 50)
    assert "reused 0 of 600 tokens" in first
    assert "reused 512 of 600 tokens" in second
    assert first.splitlines()[0] == second.splitlines()[0]
    assert "without the mesh:" in nobody
    assert "kvmesh agent" in nobody
    assert nobody.splitlines()[0] == first.splitlines()[0]


@pytest.mark.model
def test_chat_example_reuses_earlier_turns_on_any_node(tmp_path: Path) -> None:
    folder = save_tiny_model(tmp_path / "model", WORDS)
    with Cluster(tmp_path) as cluster:
        a = cluster.agent("a")
        b = cluster.agent("b", join=[a.gossip_address])
        arguments = (str(folder), str(a.socket), str(b.socket))
        output = run(a.socket, "chat.py", *arguments, typed=f"{WORDS * 10}\n" * 4 + "\n")
    turns = [tuple(map(int, turn)) for turn in re.findall(r"reused (\d+) of (\d+) tokens, (\d+) fetched", output)]
    assert [tokens for _, tokens, _ in turns] == [120, 340, 560, 780]
    assert turns[0] == (0, 120, 0)
    # Each node has its own last turn, but may not yet know of the turn that its peer has just stored.
    assert turns[2][0] >= 192
    assert turns[3][0] >= 416
    assert "without the mesh" not in output


@pytest.mark.model
def test_rag_example_prefills_document_once(tmp_path: Path) -> None:
    folder = save_tiny_model(tmp_path / "model", WORDS)
    document = tmp_path / "document.txt"
    document.write_text(WORDS * 50)
    with Cluster(tmp_path) as cluster:
        # One agent serves as both nodes, so that the test does not depend on how fast the index propagates.
        socket = cluster.agent("a").socket
        questions = ("when the tide turns", "the wheel", "and the mill goes round")
        output = run(socket, "rag.py", str(folder), str(socket), str(socket), str(document), *questions)
    reused = re.findall(r"reused (\d+) of (\d+) tokens", output)
    # The last two prompts are a batch of 602 and 605 tokens, of which 512 columns are cached for both.
    assert reused == [("0", "604"), ("0", "1207"), ("1021", "1207")]
    assert all(f"\n{question}\n  " in output for question in questions)


@pytest.mark.model
def test_images_example_runs_encoder_only_for_first_question(tmp_path: Path) -> None:
    from PIL import Image

    folder, photo = save_tiny_vision_model(tmp_path / "model", "what is this ? and which colours"), tmp_path / "a.png"
    Image.new("RGB", (40, 30), (200, 10, 10)).save(photo)
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a")
        output = run(agent.socket, "images.py", str(folder), str(photo), "what is this ?", "which colours ?")
    assert [line.partition(",")[0] for line in output.splitlines()[::2]] == ["encoded", "encoder output from the mesh"]


def save_tiny_vision_model(folder: Path, text: str) -> Path:
    """Save a random vision-language model, with a processor for text and images."""
    from transformers import Idefics3Processor, PreTrainedTokenizerFast
    from transformers.models.idefics3.image_processing_pil_idefics3 import Idefics3ImageProcessorPil

    words = ["<unk>", *text.split()]
    words += [f"word{number}" for number in range(len(words), IMAGE)]
    tokenizer = Tokenizer(WordLevel({word: number for number, word in enumerate(words)}, "<unk>"))
    tokenizer.pre_tokenizer = WhitespaceSplit()
    wrapped: Any = PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="<unk>", pad_token="<unk>")
    special = ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"]
    wrapped.add_tokens(special, special_tokens=True)
    part = "{% if part['type'] == 'image' %}<image>{% else %} {{ part['text'] }}{% endif %}"
    chat = f"{{% for part in messages[0]['content'] %}}{part}{{% endfor %}}"
    size = {"longest_edge": 32}
    images = Idefics3ImageProcessorPil(size=size, max_image_size=size, do_image_splitting=False)
    Idefics3Processor(images, wrapped, image_seq_len=4, chat_template=chat).save_pretrained(folder)
    model_of("idefics3").save_pretrained(folder)
    return folder


@pytest.mark.model
@pytest.mark.parametrize("name", ["chat.py", "images.py", "rag.py", "transformers_generate.py"])
def test_example_without_arguments_prints_usage(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [name])
    with pytest.raises(SystemExit, match=f"python examples/{name} HuggingFaceTB/"):  # a message means status 1
        runpy.run_path(str(EXAMPLES / name), run_name="__main__")


def tuned_copy(folder: Path, to: Path) -> Path:
    """Copy the model in `folder`, with slightly different weights."""
    shutil.copytree(folder, to)
    weights = {name: 1.01 * weight for name, weight in load_file(to / "model.safetensors").items()}
    save_file(weights, to / "model.safetensors", {"format": "pt"})
    return to


@pytest.fixture
def texts(tmp_path: Path) -> list[str]:
    """Three documents of the tiny model's words, with no common prefix."""
    words = WORDS.split()
    files = [tmp_path / f"{number}.txt" for number in range(3)]
    for number, file in enumerate(files):
        file.write_text(" ".join(words[(3 * number + index * (number + 1)) % len(words)] for index in range(120)))
    return [str(file) for file in files]


@pytest.mark.model
def test_order_example_picks_cached_document_order(tmp_path: Path, texts: list[str]) -> None:
    folder = save_tiny_model(tmp_path / "model", WORDS)
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a")
        first = run(agent.socket, "order.py", str(folder), "the mill", *texts)
        second = run(agent.socket, "order.py", str(folder), "the tide", *texts[::-1])
    assert "reused 0 of" in first
    assert first.splitlines()[0] == second.splitlines()[0], "the other order was not cached"
    assert "reused 320 of" in second


@pytest.mark.model
@pytest.mark.parametrize("borrows", [False, True], ids=["own state", "a sibling's"])
def test_splice_example_reuses_documents_once_model_is_checked(
    tmp_path: Path, texts: list[str], borrows: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    folder = save_tiny_model(tmp_path / "model", WORDS)
    sibling = ["--sibling", str(tuned_copy(folder, tmp_path / "sibling"))] if borrows else []
    check = [sys.executable, "-m", "kvmesh.cli", "check", str(folder), *texts, "--equal", "0", *sibling]
    (questions := tmp_path / "q.jsonl").write_text(json.dumps({"question": "the mill", "answers": WORDS.split()}))
    check += ["--questions", str(questions), "--lost", "1"]
    output = subprocess.run(check, check=True, capture_output=True, text=True).stdout
    assert "passed: near= is allowed for this model" in output
    with Cluster(tmp_path) as cluster:
        agent = cluster.agent("a")
        output = run(agent.socket, "splice.py", str(folder), "the mill", *texts, *sibling)
    found = re.findall(r"prefilled (\d+) of (\d+) tokens, spliced (\d+)", output)
    assert len(found) == 2
    assert all(int(tokens) - int(computed) > 250 and int(spliced) > 100 for computed, tokens, spliced in found), found
