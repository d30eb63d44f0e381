"""Measures a model's accuracy with non-prefix KV reuse, against a full prefill.

For each question the model prefills a prompt of some documents and answers it. Then the same prompt's KV cache is
spliced from documents that were prefilled ahead of time. Both caches are compared at each token of the answer: are the
top tokens equal, and what is the KL divergence? If a top token differs, the model also answers on the spliced cache. A
correct answer counts as lost if that reply lacks the expected text. A reworded reply that contains it is still correct.

Needs no agent.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import median
from typing import Any, Final, NamedTuple

import msgspec
import torch

from kvmesh.engines.transformers.compat import GENERATE_CACHE, cache_argument, new_cache, set_keys_and_values
from kvmesh.engines.transformers.geometry import inspect_model
from kvmesh.engines.transformers.prefill import prefill_buffer
from kvmesh.engines.transformers.splice.near import NEUTRAL, PIECE_SEAM_TOKENS, Piece
from kvmesh.engines.transformers.splice.splicer import KnownText, Splicer
from kvmesh.engines.transformers.splice.verdicts import Verdict

ANSWER_TOKENS: Final = 24
PROMPT_DOCUMENTS: Final = 4
EQUAL_MIN: Final = 0.95
LOST_MAX: Final = 0.05
SYSTEM: Final = "Answer only from the documents, in one short sentence, and give numbers and names as they stand there."
SUMMARY: Final = "What do these documents say?"
_PLACE: Final = "@@documents@@"


class Question(msgspec.Struct):
    """One line of ``--questions``."""

    question: str
    answer: str = ""
    """The text that a correct answer contains."""
    document: str = ""
    """The name of the document file that contains the answer. If empty, the prompt may use any documents."""
    other_answers: tuple[str, ...] = ()
    """Further texts that count as correct."""


class Reference(NamedTuple):
    """A prompt after a full prefill, and the model's reply."""

    prompt: Sequence[int]
    state: torch.Tensor
    """The KV cache of all tokens but the last."""
    computed_s: float
    """The duration of the full prefill in seconds, which is the time to first token."""
    reply: list[int]
    logits: torch.Tensor
    """The log-probabilities at each token of the reply."""
    fact: str
    """The expected fact that the reply contains. Empty if the reply is wrong, or if no answer was given."""


def has_fact(reply: str, fact: str) -> bool:
    """Whether `reply` contains `fact`, ignoring case. A match inside a longer number or Latin word does not count."""
    reply = " ".join(reply.split())  # this also replaces no-break spaces
    fact = " ".join(fact.split())

    before = r"(?<!\d)(?<!\d[.,:])" if fact[:1].isdigit() else r"(?<![a-z](?=[a-z]))"
    after = r"(?![.,:]?\d)" if fact[-1:].isdigit() else r"(?!(?<=[a-z])[a-z])"
    return re.search(before + re.escape(fact) + after, reply, re.IGNORECASE) is not None


class Comparison:
    """Compares one model's answers on spliced KV caches with those after a full prefill."""

    def __init__(self, model: Any, tokenizer: Any) -> None:
        self.model = model
        self.tokenizer = tokenizer
        self.geometry = inspect_model(model)
        self.positions = self.equal = self.answers = self.lost = 0
        self.kl = 0.0
        self.computed_s: list[float] = []
        self.spliced_s: list[float] = []

    def ids(self, text: str) -> list[int]:
        """The tokens of a part of a prompt."""
        return list(self.tokenizer(text, add_special_tokens=False)["input_ids"])

    def compute(self, tokens: Sequence[int]) -> torch.Tensor:
        """The exact KV cache of a prompt."""
        state = self.geometry.empty(len(tokens))
        prefill_buffer(self.model, state, torch.tensor(tokens), 0)
        return state

    def reference(self, prompt: Sequence[int], *facts: str) -> Reference:
        """Answer one prompt after a full prefill. `facts`: a correct answer contains one of them."""
        start = time.perf_counter()
        state = self.compute(prompt)[..., :-1, :]
        computed_s = time.perf_counter() - start

        reply = self._reply(prompt, state)
        logits = self._logits([prompt[-1], *reply[:-1]], state)
        fact = next((expected for expected in facts if has_fact(self.tokenizer.decode(reply), expected)), "")
        return Reference(prompt, state, computed_s, reply, logits, fact)

    def add(self, reference: Reference, splice: Callable[[Sequence[int]], torch.Tensor]) -> None:
        """Compare `reference` with the KV cache that `splice` builds from the same prompt."""
        prompt = reference.prompt
        start = time.perf_counter()
        state = splice(prompt)[..., :-1, :]
        self.spliced_s.append(time.perf_counter() - start)
        self.computed_s.append(reference.computed_s)

        exact = reference.logits
        spliced = self._logits([prompt[-1], *reference.reply[:-1]], state)
        is_equal = exact.argmax(-1) == spliced.argmax(-1)
        self.positions += len(is_equal)
        self.equal += int(is_equal.sum())
        self.kl += float((exact.exp() * (exact - spliced)).sum())

        if reference.fact:
            self.answers += 1
            if not (is_equal.all() or has_fact(self.answer(prompt, state), reference.fact)):
                self.lost += 1

    def answer(self, prompt: Sequence[int], state: torch.Tensor) -> str:
        """The model's reply to a prompt, given the KV cache of all its tokens but the last."""
        text: str = self.tokenizer.decode(self._reply(prompt, state))
        return text

    def verdict(self, equal_min: float = EQUAL_MIN, lost_max: float = LOST_MAX) -> Verdict:
        """The pass/fail result over all questions. Passing requires questions with expected answers: a reply that takes
        its fact from the wrong document differs in only a few tokens, so top-1 agreement alone would miss it."""
        equal = self.equal / max(self.positions, 1)
        passed = self.answers > 0 and equal >= equal_min and self.lost <= lost_max * self.answers
        kl = self.kl / max(self.positions, 1)
        return Verdict(passed, equal, kl, self.positions, self.answers, self.lost)

    @property
    def time_share(self) -> float:
        """The TTFT of a spliced prompt as a fraction of that of a full prefill, without the time to load."""
        return median(self.spliced_s) / median(self.computed_s)

    # --- internals -------------------------------------------------------------------------------------------------
    def _reply(self, prompt: Sequence[int], state: torch.Tensor) -> list[int]:
        cache = new_cache(self.model)
        set_keys_and_values(cache, state[:, :, None])
        ids = torch.tensor([prompt], device=self.geometry.device)
        arguments = {GENERATE_CACHE: cache, "attention_mask": torch.ones_like(ids)}
        output = self.model.generate(ids, max_new_tokens=ANSWER_TOKENS, do_sample=False, **arguments)
        reply: list[int] = output[0, len(prompt) :].tolist()
        return reply

    def _logits(self, tokens: Sequence[int], state: torch.Tensor) -> torch.Tensor:
        """The log-probabilities after each of `tokens`, which follow the KV cache `state`."""
        cache = new_cache(self.model)
        set_keys_and_values(cache, state[:, :, None])
        more = {cache_argument(self.model.forward) or "cache": cache}
        with torch.no_grad():
            logits = self.model(input_ids=torch.tensor([tokens], device=self.geometry.device), **more).logits
        log_probabilities: torch.Tensor = logits[0].float().log_softmax(-1)
        return log_probabilities


class Prompts:
    """Builds prompts from documents. Each part is tokenized on its own, so that it has the same tokens everywhere."""

    def __init__(self, comparison: Comparison, documents: Mapping[str, str], system: str = SYSTEM) -> None:
        self._comparison = comparison
        tokenizer = comparison.tokenizer
        text = f"{system}\n\n{_PLACE}"
        if getattr(tokenizer, "chat_template", None):
            messages = [{"role": "system", "content": system}, {"role": "user", "content": _PLACE}]
            text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)

        before, _, self._after = text.partition(_PLACE)
        self.front = comparison.ids(f"{before}Documents:\n\n")
        self.documents = {name: comparison.ids(f"{text.strip()}\n\n") for name, text in documents.items()}

    def prompt(self, names: Sequence[str], question: str) -> list[int]:
        """The tokens of a prompt with these documents."""
        texts = [token for name in names for token in self.documents[name]]
        return [*self.front, *texts, *self._comparison.ids(f"Question: {question}{self._after}")]

    def prefix(self, names: Sequence[str], reference: Reference) -> torch.Tensor | None:
        """The exact KV cache of the shared prompt prefix (`front`) and the first document, as `MeshModel.warm` stores
        it. None if there is no other document, since nothing would then be spliced."""
        if len(names) <= 1:
            return None
        return reference.state[..., : len(self.front) + len(self.documents[names[0]]), :]

    def known(self, compute: Callable[[Sequence[int]], torch.Tensor]) -> list[KnownText]:
        """Each document's KV cache, prefilled after filler text as `MeshModel.warm` does for non-leading documents."""
        neutral = self._comparison.ids(NEUTRAL)
        texts = []
        for document in self.documents.values():
            piece = Piece.of(document, self.front, neutral)
            tokens = piece.tokens[:-1]
            state = compute(tokens)[..., piece.first :, :]
            texts.append(KnownText(tokens[piece.first :], state, piece.first, PIECE_SEAM_TOKENS))
        return texts


def prompt_documents(names: Sequence[str], about: str, turn: int) -> list[str]:
    """Choose the documents of one prompt, including `about` (the one with the answer) unless that is empty. `turn`
    varies the other documents and the position of `about` among them."""
    turned = [names[(3 * turn + place) % len(names)] for place in range(len(names))]
    others = PROMPT_DOCUMENTS - 1 if about else PROMPT_DOCUMENTS
    chosen = [name for name in turned if name != about][:others]
    if about:
        chosen.insert(turn % (len(chosen) + 1), about)
    return chosen


def check(
    model: Any, tokenizer: Any, documents: Mapping[str, str], questions: Sequence[Question], sibling: Any = None
) -> Comparison:
    """Compare spliced and full prefill on every question, varying the prompt's documents and their order.

    `sibling`: for cross-model reuse, the model that prefills the documents ahead of time. By default `model` does.
    """
    comparison = Comparison(model, tokenizer)
    prompts = Prompts(comparison, documents)
    source = comparison if sibling is None else Comparison(sibling, tokenizer)
    known = prompts.known(source.compute)
    splicer = Splicer(model, comparison.geometry)
    names = list(documents)

    def spliced(tokens: Sequence[int], prefix: torch.Tensor | None) -> torch.Tensor:
        return splicer.splice(tokens, known, prefix)[0]

    for number, question in enumerate(questions or [Question(SUMMARY)] * len(names)):
        chosen = prompt_documents(names, question.document, number)
        prompt = prompts.prompt(chosen, question.question)
        reference = comparison.reference(prompt, question.answer, *question.other_answers)
        prefix = prompts.prefix(chosen, reference) if sibling is None else None
        comparison.add(reference, partial(spliced, prefix=prefix))
    return comparison
