"""What it is worth to see KV as state: ``python -m benchmarks.state [--json] [--rounds N] [--only SECTION]``.

- *order*: prompts of retrieved documents, which people ask for by Zipf's law. How many of their tokens need no
  computing, as the retriever returned them and in the order that `Mesh.order` finds? No model: only what is cached.
- *served*: the same for real vLLM servers behind the router: the time to the first token.
- *splice*: state that is taken over from other places, beside computing it, with ``--model`` (by default SmolLM2-360M).
  24 questions about prompts of four documents: each prompt is composed of documents that were computed ahead of time;
  then a fact changes in it; then a document is cut out.
- *borrow*: the prompts are composed of documents that the base model has computed, from which the model was tuned.
- *errata*: a fact in a cached document has changed, and a correction follows behind the documents. Does the model
  follow it?
"""

from __future__ import annotations

import argparse
import json
import random
import re
import statistics
import sys
import tempfile
import time
import urllib.request
from collections.abc import Sequence
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

import kvmesh
from benchmarks.agents import agents
from benchmarks.crossover import model_folder
from benchmarks.figures import Figure, Section, Skip, main
from benchmarks.state_texts import DOCUMENTS as TEXTS
from benchmarks.state_texts import QUESTIONS
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.vllm.servers import PYTHON, Server, Servers

if TYPE_CHECKING:
    from kvmesh.engines.transformers.check import Comparison

TITLE = "state: documents in any order, and texts at other places"
DOCUMENTS, DOCUMENT_TOKENS = 300, (300, 700)
REQUESTS, ASKED = 400, 5
FRONT = [7] * 120
CHUNKS = (256, 64)
MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TUNED = "-Instruct"
"""The end of a model's name that its base model does not have."""
SERVED_TEXTS, SERVED_ASKED, SERVED_REQUESTS = 12, 4, 16
GOALS: dict[str, dict[str, float]] = {
    "composed": {"equal": 96, "kl": 0.035, "lost": 1, "time": 12},
    "a fact changed": {"equal": 97, "lost": 0},
    "a text cut out": {"equal": 97},
}


def order(rounds: int, requests: int = REQUESTS) -> list[Figure]:
    """The shares, and how long a call takes for 8 documents."""
    rows = []
    with agents(["a"], memory="64MiB") as (agent,):
        for chunk_tokens in CHUNKS:
            ordered, plain = (_spared(agent.mesh, chunk_tokens, requests, is_ordered) for is_ordered in (True, False))
            name = f"tokens that need no computing, ordered, chunks of {chunk_tokens}"
            rows.append(Figure(name, 100 * ordered, "%", "as retrieved", 100 * plain, goal_ratio=1.8))
        rng = random.Random(5)
        space = _space(CHUNKS[0], "ordered")
        times = []
        for _ in range(10 * rounds):
            texts = [[rng.randrange(40_000) for _ in range(500)] for _ in range(8)]
            agent.mesh.put(space, dict.fromkeys(space.chain([*FRONT, *texts[3], *texts[5]]), _leave))
            start = time.perf_counter()
            found = agent.mesh.order(space, FRONT, texts)
            times.append(time.perf_counter() - start)
            assert found[0] == 3
    return [*rows, Figure("order of 8 documents of 500 tokens", 1000 * statistics.median(times), "ms", goal=5)]


def _spared(mesh: kvmesh.Mesh, chunk_tokens: int, requests: int, is_ordered: bool) -> float:
    """The share of all tokens that are cached when their prompt comes."""
    rng, space = random.Random(3), _space(chunk_tokens, "ordered" if is_ordered else "as retrieved")
    texts = [[rng.randrange(40_000) for _ in range(rng.randrange(*DOCUMENT_TOKENS))] for _ in range(DOCUMENTS)]
    weights = list(accumulate(1 / (rank + 1) for rank in range(DOCUMENTS)))
    spared = total = 0
    for _ in range(requests):
        wanted: list[int] = []
        while len(wanted) < ASKED:
            [text] = rng.choices(range(DOCUMENTS), cum_weights=weights)
            if text not in wanted:
                wanted.append(text)
        if is_ordered:
            wanted = [wanted[index] for index in mesh.order(space, FRONT, [texts[text] for text in wanted])]
        tokens = [*FRONT, *(token for text in wanted for token in texts[text])]
        chain = space.chain(tokens)
        spared += mesh.lookup(space, chain).chunks * chunk_tokens
        total += len(tokens)
        mesh.put(space, dict.fromkeys(chain, _leave))
    return spared / total


def _space(chunk_tokens: int, name: str) -> kvmesh.Namespace:
    return kvmesh.Namespace(
        model=name, revision="1", dtype="uint8", layers=1, kv_heads=1, head_dim=1, chunk_tokens=chunk_tokens
    )


def _leave(_: object) -> None:
    """The content does not matter."""


def served(_: int) -> list[Figure]:
    """Two servers, asked about four of twelve documents. Each way has documents of its own."""
    if not PYTHON:
        raise Skip("vLLM is not installed: make test-vllm does that, and KVMESH_VLLM names its interpreter")
    with (
        tempfile.TemporaryDirectory(prefix="kvmesh-bench-") as name,
        Cluster(folder := Path(name)) as cluster,
        Servers(folder, model_folder()) as servers,
    ):
        started: list[Server] = []
        gossip: list[str] = []
        for core, node in enumerate("ab"):
            agent, port = cluster.agent(node, memory="1GiB", join=gossip), free_port()
            gossip = [agent.gossip_address]
            extra = {"engine_url": f"http://127.0.0.1:{port}/v1"}
            started.append(servers.start(node, agent.socket, core=core, port=port, extra=extra, wait=False))
        for server in started:
            server.wait_ready()
        router = cluster.router("r", join=gossip, flags=["--port", "0"])
        url = f"http://{router.ready['proxy_address']}/v1"
        wait_until(lambda: _answers(f"{url}/models"), 30, "the router has heard of the engines")
        times: dict[bool, list[float]] = {True: [], False: []}
        for number in range(SERVED_REQUESTS):
            for is_ordered, taken in times.items():
                taken.append(_first_s(f"{url}/chat/completions", number, is_ordered))
    ordered, plain = (statistics.median(times[is_ordered]) for is_ordered in (True, False))
    name = f"time to the first token behind the router, {SERVED_ASKED} of {SERVED_TEXTS} documents, ordered"
    return [Figure(name, ordered, "s", "as retrieved", plain)]


def _answers(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5):
            return True
    except OSError:
        return False


def _first_s(url: str, number: int, is_ordered: bool) -> float:
    """The time to the first token of a request. Both ways ask for the same numbers of documents."""
    rng = random.Random(number)
    weights = [1 / (rank + 1) for rank in range(SERVED_TEXTS)]
    wanted = sorted(range(SERVED_TEXTS), key=lambda text: rng.random() ** (1 / weights[text]), reverse=True)
    parts: list[dict[str, str]] = []
    for text in wanted[:SERVED_ASKED]:
        words = random.Random(f"{text} {is_ordered}").choices(" ".join(TEXTS.values()).split(), k=250)
        parts.append({"type": "text", "text": " ".join(words)} | ({"order": "any"} if is_ordered else {}))
    said = [{"role": "user", "content": [*parts, {"type": "text", "text": f"Question {number}?"}]}]
    body = json.dumps({"messages": said, "max_tokens": 2, "stream": True}).encode()
    start = time.perf_counter()
    with urllib.request.urlopen(urllib.request.Request(url, body, {"Content-Type": "application/json"})) as answer:
        for line in answer:
            if line.startswith(b"data: {") and json.loads(line[6:])["choices"][0]["delta"].get("content"):
                return time.perf_counter() - start
    raise RuntimeError("the engine has given no token")


# --- splice ----------------------------------------------------------------------------------------------------------
def _load(name: str) -> tuple[Any, Any]:
    """A model and its tokenizer."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32")
    return model.eval(), AutoTokenizer.from_pretrained(name)  # type: ignore[no-untyped-call]


def borrow(_: int, name: str = MODEL) -> list[Figure]:
    """All questions on the state of the base model."""
    from kvmesh.engines.transformers.check import Question, check

    (model, tokenizer), (base, _tokenizer) = _load(name), _load(name.removesuffix(TUNED))
    asked = [Question(question, fact, document) for document, question, fact in QUESTIONS]
    return _rows("composed of the base model's state", check(model, tokenizer, TEXTS, asked, base), name)


def errata(_: int, name: str = MODEL) -> list[Figure]:
    """Of the changed facts that the model gives when it reads the changed document, how many does it give when it reads
    the old one and a correction?"""
    from kvmesh.engines.transformers.check import Comparison, Prompts

    comparison = Comparison(*_load(name))
    read = followed = 0
    for number, (document, question, fact) in enumerate(QUESTIONS):
        changed, prompts = _changed(fact), Prompts(comparison, TEXTS)
        names = [*TEXTS][number % len(TEXTS) :][:3]
        sentence = next(part for part in re.split(r"(?<=\.) ", TEXTS[document]) if fact in part)
        correction = f"Correction: {sentence.replace(fact, changed, 1)} It was {fact} before."
        prompts.documents["correction"] = comparison.ids(f"{correction}\n\n")
        old = prompts.prompt([document, *(one for one in names if one != document), "correction"], question)
        prompts.documents["changed"] = comparison.ids(TEXTS[document].replace(fact, changed, 1) + "\n\n")
        new = prompts.prompt(["changed", *(one for one in names if one != document)], question)
        if changed in comparison.answer(new):
            read += 1
            followed += changed in comparison.answer(old)
    name = f"changed facts that are given, with a correction behind the documents, {name.split('/')[-1]}"
    return [Figure(name, followed, "facts", "with the changed document", read)]


def _changed(fact: str) -> str:
    """Another number of the same length."""
    return "".join(str((int(one) + 3) % 10) if one.isdigit() else one for one in fact)


def _rows(what: str, found: Comparison, name: str) -> list[Figure]:
    verdict, goal, about = found.verdict(), GOALS.get(what, {}).get, f"{what}, {name.split('/')[-1]}"
    return [
        Figure(f"equal next tokens of {verdict.positions}, {about}", 100 * verdict.equal, "%", goal=goal("equal")),
        Figure(f"KL, {about}", verdict.kl, "nats", goal=goal("kl")),
        Figure(f"of {verdict.answers} right answers, {about}", verdict.lost, "lost", goal=goal("lost")),
        Figure(f"time to a prompt's state, {about}", 100 * found.time_share, "% of computing it", goal=goal("time")),
    ]


def splice(_: int, name: str = MODEL, questions: int = len(QUESTIONS)) -> list[Figure]:
    """The three ways, each with all questions."""
    from kvmesh.engines.transformers.check import Comparison, Prompts
    from kvmesh.engines.transformers.splice import KnownText, Splicer

    model, tokenizer = _load(name)
    composed, edited, cut = (Comparison(model, tokenizer) for _ in range(3))
    prompts, splicer = Prompts(composed, TEXTS), Splicer(model, composed.geometry)
    known, front, names = prompts.known(composed.compute), composed.compute(prompts.front), list(TEXTS)
    for number, (document, question, fact) in enumerate(QUESTIONS[:questions]):
        others = [one for place in range(len(names)) if (one := names[(3 * number + place) % len(names)]) != document]
        chosen = others[:3]
        chosen.insert(number % 4, document)
        old = prompts.prompt(chosen, question)
        composed.add(old, lambda tokens: splicer.splice(tokens, known, front)[0], fact)
        before = [KnownText(old[:-1], composed.last_state)]

        def from_old(tokens: Sequence[int], before: list[KnownText] = before) -> torch.Tensor:
            return splicer.splice(tokens, before)[0]

        changed = _changed(fact)
        prompts.documents["changed"] = composed.ids(TEXTS[document].replace(fact, changed, 1) + "\n\n")
        new = prompts.prompt(["changed" if one == document else one for one in chosen], question)
        edited.add(new, from_old, changed)
        shorter = prompts.prompt([one for one in chosen if one != others[0]], question)
        cut.add(shorter, from_old, fact)
    ways = {"composed": composed, "a fact changed": edited, "a text cut out": cut}
    return [row for what, found in ways.items() for row in _rows(what, found, name)]


SECTIONS: dict[str, Section] = {"order": order, "served": served, "splice": splice, "borrow": borrow, "errata": errata}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--model", default=MODEL)
    told, sys.argv[1:] = parser.parse_known_args()
    for section in (splice, borrow, errata):
        SECTIONS[section.__name__] = partial(section, name=told.model)
    main(SECTIONS, TITLE)
