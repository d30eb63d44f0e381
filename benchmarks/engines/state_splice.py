"""The section *splice* of ``python -m benchmarks.engines.state``: a model's accuracy with non-prefix KV reuse.

Each question has a prompt of four documents. Its full prefill is compared with these variants:

- *composed*: the prompt's KV cache is assembled from documents that were prefilled ahead of time;
- *alike*: as *composed*, but with documents from one template, which differ only in a name and two numbers;
- *borrowed*: as *composed*, but with the KV cache of the base model from which the model was fine-tuned;
- *a fact changed* and *a text cut out*: an edited prompt reuses the KV cache of the original prompt;
- *in reverse order*, with a full prefill. Nothing is approximate here: it shows how stable the model's answers are;
- *errata*: the old documents stay, and a correction is appended. Does the model answer with the corrected fact?

The variants share the full prefills, which take most of the time. If a model's answers are short, the questions repeat
with the documents in another order, until each variant has `POSITIONS_MIN` tokens to compare.

TTFT is measured through the public `MeshModel.generate`, with the documents' KV cache in a local agent.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from functools import partial
from itertools import count
from random import Random
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch

from benchmarks.engines.state_texts import DOCUMENTS, QUESTIONS
from benchmarks.support.agents import agents
from benchmarks.support.figures import Figure
from kvmesh.engines.transformers import MeshModel
from kvmesh.engines.transformers.splice.check import (
    PROMPT_DOCUMENTS,
    Comparison,
    Prompts,
    Question,
    check,
    has_fact,
    prompt_documents,
)
from kvmesh.engines.transformers.splice.splicer import KnownText, Splicer
from kvmesh.engines.transformers.splice.verdicts import Verdict, save_verdict

MODEL = "HuggingFaceTB/SmolLM2-360M-Instruct"
TUNED = "-Instruct"
"""The suffix that distinguishes a fine-tuned model's name from its base model's."""
POSITIONS_MIN = 200
TIME_GOAL = 12
TIMED_ROUNDS_MAX = 7
REVERSED = "in reverse order, full prefill"
GOALS: dict[str, dict[str, float]] = {
    "composed": {"equal": 96, "kl": 0.035, "lost": 1},
    REVERSED: {},
    "borrowed": {},
    "a fact changed": {"equal": 97, "lost": 0},
    "a text cut out": {"equal": 97},
}


def splice(rounds: int, name: str = MODEL) -> list[Figure]:
    """Measure the accuracy and TTFT of non-prefix KV reuse with the model `name`, in each of this module's variants.

    Reuse of the base model's KV cache is measured only if `name` ends with `TUNED`.
    """
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name)
    model = _load(name)
    variants = {label: Comparison(model, tokenizer) for label in GOALS}
    exact = variants["composed"]
    prompts = Prompts(exact, DOCUMENTS)
    splicer = Splicer(model, exact.geometry)

    short_name = name.split("/")[-1]
    times = _first_tokens(model, prompts, min(rounds, TIMED_ROUNDS_MAX), short_name)

    known = {"composed": prompts.known(exact.compute)}
    if name.endswith(TUNED):
        known["borrowed"] = prompts.known(Comparison(_load(name.removesuffix(TUNED)), tokenizer).compute)
    else:
        del variants["borrowed"]

    def spliced(tokens: Sequence[int], known: Sequence[KnownText], prefix: torch.Tensor | None = None) -> torch.Tensor:
        return splicer.splice(tokens, known, prefix)[0]

    def computed(_: Sequence[int], prompt: Sequence[int]) -> torch.Tensor:
        return exact.compute(prompt)

    followed = 0
    for number in count():
        if number >= len(QUESTIONS) and all(variant.positions >= POSITIONS_MIN for variant in variants.values()):
            break

        document, question, fact, changed = QUESTIONS[number % len(QUESTIONS)]
        names = prompt_documents(list(DOCUMENTS), document, number + number // len(QUESTIONS))
        old = exact.reference(prompts.prompt(names, question), fact)
        for label, texts in known.items():
            prefix = prompts.prefix(names, old) if label == "composed" else None
            variants[label].add(old, partial(spliced, known=texts, prefix=prefix))
        variants[REVERSED].add(old, partial(computed, prompt=prompts.prompt(names[::-1], question)))
        from_old = partial(spliced, known=[KnownText(old.prompt[:-1], old.state)])

        cut = next(title for title in names if title != document)
        shorter = exact.reference(prompts.prompt([title for title in names if title != cut], question), fact)
        variants["a text cut out"].add(shorter, from_old)

        prompts.documents["changed"] = exact.ids(_changed(DOCUMENTS[document], fact, changed) + "\n\n")
        edited = ["changed" if title == document else title for title in names]
        new = exact.reference(prompts.prompt(edited, question), changed)
        variants["a fact changed"].add(new, from_old)

        if new.fact:
            prompts.documents["correction"] = exact.ids(_correction(DOCUMENTS[document], fact, changed))
            corrected = prompts.prompt([*names, "correction"], question)
            cached = len(prompts.front) + sum(len(prompts.documents[title]) for title in names)
            # Only the unchanged prefix's KV cache is reused here, so the result is exact.
            state = spliced(corrected[:-1], [], old.state[..., :cached, :])
            followed += has_fact(exact.answer(corrected, state), changed)

    errata = f"changed facts in the output, with a correction after the documents, {short_name}"
    return [
        *times,
        *_rows(alike(model, tokenizer), f"alike, {short_name}", {}),
        *(row for label, variant in variants.items() for row in _rows(variant, f"{label}, {short_name}", GOALS[label])),
        Figure(errata, followed, "facts", "with the changed document", variants["a fact changed"].answers),
    ]


def alike(model: Any, tokenizer: Any) -> Comparison:
    """Measure the accuracy of non-prefix KV reuse, as ``kvmesh check`` does, on nearly identical product descriptions.

    Only the first sentence of each description names its product.
    """
    random = Random(1)
    documents = {}
    questions = []
    for name in ("Alder", "Birch", "Cedar", "Hazel", "Larch", "Maple", "Rowan", "Willow"):
        price = random.randrange(100, 1000)
        code = random.randrange(1000, 10_000)
        documents[name] = (
            f"The {name} desk. It has a steel frame and two drawers, and is delivered within a week. "
            f"It costs {price} euros. Its order code is {code}."
        )
        questions.append(Question(f"What does the {name} desk cost?", str(price), name))
        questions.append(Question(f"What is the order code of the {name} desk?", str(code), name))
    return check(model, tokenizer, documents, questions)


def _first_tokens(model: Any, prompts: Prompts, rounds: int, short_name: str) -> list[Figure]:
    """The TTFT of prompts assembled from their documents' precomputed KV cache, in percent of a full prefill's TTFT.

    It is measured with and without a `revision`: without, `MeshModel` also reads all weights to detect changes.
    """
    names = list(prompts.documents)[:PROMPT_DOCUMENTS]
    documents = [prompts.documents[title] for title in names]
    with (
        agents(["a"], memory="2GiB") as (agent,),
        TemporaryDirectory(prefix="kvmesh-bench-") as folder,
        patch.dict(os.environ, XDG_STATE_HOME=folder),  # do not overwrite the user's saved `kvmesh check` verdicts
    ):
        plain = MeshModel(model, agent.mesh)
        engines = {"with a revision": MeshModel(model, agent.mesh, revision="1"), "without a revision": plain}
        for engine in engines.values():
            save_verdict(engine.space, Verdict(passed=True, equal=0, kl=0, positions=0, answers=1, lost=0))
            engine.warm(documents, front=prompts.front)

        shares: dict[str, list[float]] = {label: [] for label in engines}
        for turn in range(rounds + 1):
            document, question, _, _ = QUESTIONS[turn % len(names)]
            ids = torch.tensor([prompts.prompt(prompt_documents(names, document, turn), question)])
            options: dict[str, Any] = {"attention_mask": torch.ones_like(ids), "max_new_tokens": 1}
            computed_s = plain.generate(ids, use_mesh=False, **options).ttft_s
            for label, engine in engines.items():
                shares[label].append(100 * engine.generate(ids, near=documents, **options).ttft_s / computed_s)

    name = "TTFT of MeshModel {}, relative to a full prefill, composed, " + short_name
    return [Figure(name.format(label), median(found[1:]), "% time", goal=TIME_GOAL) for label, found in shares.items()]


def _load(name: str) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(name, dtype="float32").eval()  # type: ignore[no-untyped-call]


def _changed(text: str, fact: str, changed: str) -> str:
    return text.replace(f" {fact}", f" {changed}", 1)


def _correction(text: str, fact: str, changed: str) -> str:
    sentence = next(part for part in re.split(r"(?<=\.) ", text) if has_fact(part, fact))
    return f"Correction: {_changed(sentence, fact, changed)} It was {fact} before.\n\n"


def _rows(found: Comparison, about: str, goals: dict[str, float]) -> list[Figure]:
    verdict = found.verdict()
    goal = goals.get
    return [
        Figure(f"matching next tokens of {verdict.positions}, {about}", 100 * verdict.equal, "%", goal=goal("equal")),
        Figure(f"KL, {about}", verdict.kl, "nats", goal=goal("kl")),
        Figure(f"of {verdict.answers} correct answers, {about}", verdict.lost, "lost", goal=goal("lost")),
        Figure(f"TTFT without loading, relative to a full prefill, {about}", 100 * found.time_share, "% time"),
    ]
