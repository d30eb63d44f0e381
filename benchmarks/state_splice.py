"""The section *splice* of ``python -m benchmarks.state``: what state that is taken over costs a model's answers.

Each question has a prompt of four documents. It is computed as always, and compared with these ways:

- *composed* of documents that were computed ahead of time;
- *borrowed*: the same, but the base model has computed them, from which the model was tuned;
- *a fact changed* and *a text cut out*: the new prompt is spliced from the old one;
- *in reverse order*, all computed. Nothing is approximate here: it shows how firm the model's answers are;
- *errata*: the old documents stay, and a correction follows behind them. Does the model follow it?

The ways share the computed prompts, which take most of the time. A model that gives short answers is asked again, with
the documents in another order, until each way has `POSITIONS_MIN` tokens to compare.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Any

import torch

from benchmarks.figures import Figure
from benchmarks.state_texts import DOCUMENTS, QUESTIONS
from kvmesh.engines.transformers.check import Comparison, Prompts, has_fact, prompt_documents
from kvmesh.engines.transformers.splice import KnownText, Splicer

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TUNED = "-Instruct"
"""The end of a model's name that its base model does not have."""
POSITIONS_MIN = 200
REVERSED = "in reverse order, all computed"
GOALS: dict[str, dict[str, float]] = {
    "composed": {"equal": 96, "kl": 0.035, "lost": 1, "time": 12},
    REVERSED: {},
    "borrowed": {},
    "a fact changed": {"equal": 97, "lost": 0},
    "a text cut out": {"equal": 97},
}


def splice(_: int, name: str = MODEL) -> list[Figure]:
    """All ways. A model that is not tuned borrows nothing."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name)
    model = _load(name)
    ways = {what: Comparison(model, tokenizer) for what in GOALS}
    exact = ways["composed"]
    prompts, splicer = Prompts(exact, DOCUMENTS), Splicer(model, exact.geometry)
    known, front = {"composed": prompts.known(exact.compute)}, exact.compute(prompts.front)
    if name.endswith(TUNED):
        known["borrowed"] = prompts.known(Comparison(_load(name.removesuffix(TUNED)), tokenizer).compute)
    else:
        del ways["borrowed"]

    def spliced(tokens: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None) -> torch.Tensor:
        return splicer.splice(tokens, known, prefix)[0]

    def computed(_: Sequence[int], prompt: Sequence[int]) -> torch.Tensor:
        return exact.compute(prompt[:-1])

    followed = 0
    for number in count():
        if number >= len(QUESTIONS) and all(way.positions >= POSITIONS_MIN for way in ways.values()):
            break
        document, question, fact, changed = QUESTIONS[number % len(QUESTIONS)]
        names = prompt_documents(list(DOCUMENTS), document, number + number // len(QUESTIONS))
        old = exact.reference(prompts.prompt(names, question), fact)
        for what, texts in known.items():
            ways[what].add(old, partial(spliced, known=texts, prefix=front))
        ways[REVERSED].add(old, partial(computed, prompt=prompts.prompt(names[::-1], question)))
        from_old = partial(spliced, known=[KnownText(old.prompt[:-1], old.state)])

        cut = next(one for one in names if one != document)
        shorter = exact.reference(prompts.prompt([one for one in names if one != cut], question), fact)
        ways["a text cut out"].add(shorter, from_old)

        prompts.documents["changed"] = exact.ids(_changed(DOCUMENTS[document], fact, changed) + "\n\n")
        edited = ["changed" if one == document else one for one in names]
        new = exact.reference(prompts.prompt(edited, question), changed)
        ways["a fact changed"].add(new, from_old)

        if new.fact:
            prompts.documents["correction"] = exact.ids(_correction(DOCUMENTS[document], fact, changed))
            corrected = prompts.prompt([*names, "correction"], question)
            cached = len(prompts.front) + sum(len(prompts.documents[one]) for one in names)
            state = spliced(corrected[:-1], [], old.state[..., :cached, :])  # exact: all the rest is computed
            followed += has_fact(exact.answer(corrected, state), changed)
    short = name.split("/")[-1]
    errata = f"changed facts that are given, with a correction behind the documents, {short}"
    return [
        *(row for what, way in ways.items() for row in _rows(way, f"{what}, {short}", GOALS[what])),
        Figure(errata, followed, "facts", "with the changed document", ways["a fact changed"].answers),
    ]


def _load(name: str) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(name, dtype="float32").eval()  # type: ignore[no-untyped-call]


def _changed(text: str, fact: str, changed: str) -> str:
    return text.replace(f" {fact}", f" {changed}", 1)


def _correction(text: str, fact: str, changed: str) -> str:
    sentence = next(part for part in re.split(r"(?<=\.) ", text) if has_fact(part, fact))
    return f"Correction: {_changed(sentence, fact, changed)} It was {fact} before.\n\n"


def _rows(found: Comparison, about: str, goals: dict[str, float]) -> list[Figure]:
    verdict, goal = found.verdict(), goals.get
    return [
        Figure(f"equal next tokens of {verdict.positions}, {about}", 100 * verdict.equal, "%", goal=goal("equal")),
        Figure(f"KL, {about}", verdict.kl, "nats", goal=goal("kl")),
        Figure(f"of {verdict.answers} right answers, {about}", verdict.lost, "lost", goal=goal("lost")),
        Figure(f"making the state beside computing it, {about}", 100 * found.time_share, "% time", goal=goal("time")),
    ]
