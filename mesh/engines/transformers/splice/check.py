"""Measures what spliced state costs: the answers of a model on it, beside those on computed state.

For each question the model computes a prompt of some documents and answers it, as always. Then the same prompt is
spliced from documents that were computed ahead of time, and both states are asked for each token of the answer: are the
first choices equal, and how far are the distributions apart? If a choice differs, the model also answers on the spliced
state. A right answer is lost if that reply lacks its fact. Other words for the same fact lose nothing.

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
    """What a right answer has in it."""
    document: str = ""
    """The name of the file that has it. Empty: any."""
    other_answers: tuple[str, ...] = ()
    """These are right too."""


class Reference(NamedTuple):
    """A prompt that was computed as always, and the model's reply."""

    prompt: Sequence[int]
    state: torch.Tensor
    """Of all tokens but the last."""
    computed_s: float
    """The time of the pass that gives the first token."""
    reply: list[int]
    logits: torch.Tensor
    """The logarithms of the distribution for each token of the reply."""
    fact: str
    """What makes the reply right. Empty if the reply is wrong, or if nobody has said what is right."""


def has_fact(reply: str, fact: str) -> bool:
    """Whether a reply has a fact, in any case of letters. A part of a longer number or Latin word does not count."""
    reply, fact = " ".join(reply.split()), " ".join(fact.split())  # also no-break spaces
    before = r"(?<!\d)(?<!\d[.,:])" if fact[:1].isdigit() else r"(?<![a-z](?=[a-z]))"
    after = r"(?![.,:]?\d)" if fact[-1:].isdigit() else r"(?!(?<=[a-z])[a-z])"
    return re.search(before + re.escape(fact) + after, reply, re.IGNORECASE) is not None


class Comparison:
    """Compares one model's answers on given states with those on computed state."""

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
        """The exact state of a prompt."""
        state = self.geometry.empty(len(tokens))
        prefill_buffer(self.model, state, torch.tensor(tokens), 0)
        return state

    def reference(self, prompt: Sequence[int], *facts: str) -> Reference:
        """Ask one prompt on computed state. `facts`: a right answer has one of them in it."""
        start = time.perf_counter()
        state = self.compute(prompt)[..., :-1, :]
        computed_s = time.perf_counter() - start
        reply = self._reply(prompt, state)
        logits = self._logits([prompt[-1], *reply[:-1]], state)
        fact = next((one for one in facts if has_fact(self.tokenizer.decode(reply), one)), "")
        return Reference(prompt, state, computed_s, reply, logits, fact)

    def add(self, reference: Reference, splice: Callable[[Sequence[int]], torch.Tensor]) -> None:
        """Ask the same prompt on another state, which `splice` makes of the tokens that it gets."""
        prompt, ours = reference.prompt, reference.logits
        start = time.perf_counter()
        state = splice(prompt)[..., :-1, :]
        self.spliced_s.append(time.perf_counter() - start)
        self.computed_s.append(reference.computed_s)
        theirs = self._logits([prompt[-1], *reference.reply[:-1]], state)
        is_equal = ours.argmax(-1) == theirs.argmax(-1)
        self.positions += len(is_equal)
        self.equal += int(is_equal.sum())
        self.kl += float((ours.exp() * (ours - theirs)).sum())
        if reference.fact:
            self.answers += 1
            self.lost += not (is_equal.all() or has_fact(self.answer(prompt, state), reference.fact))

    def answer(self, prompt: Sequence[int], state: torch.Tensor) -> str:
        """What the model says to a prompt, on a state of all its tokens but the last."""
        text: str = self.tokenizer.decode(self._reply(prompt, state))
        return text

    def verdict(self, equal_min: float = EQUAL_MIN, lost_max: float = LOST_MAX) -> Verdict:
        """All questions together. A pass needs answers: a reply with another document's fact differs in few tokens."""
        equal = self.equal / max(self.positions, 1)
        passed = self.answers > 0 and equal >= equal_min and self.lost <= lost_max * self.answers
        kl = self.kl / max(self.positions, 1)
        return Verdict(passed, equal, kl, self.positions, self.answers, self.lost)

    @property
    def time_share(self) -> float:
        """The time to the first token of a spliced prompt, as a share of a computed one's. Nothing is loaded in it."""
        return median(self.spliced_s) / median(self.computed_s)

    # --- inside ----------------------------------------------------------------------------------------------------
    def _reply(self, prompt: Sequence[int], state: torch.Tensor) -> list[int]:
        cache = new_cache(self.model)
        set_keys_and_values(cache, state[:, :, None])
        ids = torch.tensor([prompt], device=self.geometry.device)
        asked = {GENERATE_CACHE: cache, "attention_mask": torch.ones_like(ids)}
        output = self.model.generate(ids, max_new_tokens=ANSWER_TOKENS, do_sample=False, **asked)
        reply: list[int] = output[0, len(prompt) :].tolist()
        return reply

    def _logits(self, tokens: Sequence[int], state: torch.Tensor) -> torch.Tensor:
        """The logarithms of the distributions after each of `tokens`, which follow `state`."""
        cache = new_cache(self.model)
        set_keys_and_values(cache, state[:, :, None])
        more = {cache_argument(self.model.forward) or "cache": cache}
        with torch.no_grad():
            logits = self.model(input_ids=torch.tensor([tokens], device=self.geometry.device), **more).logits
        found: torch.Tensor = logits[0].float().log_softmax(-1)
        return found


class Prompts:
    """Prompts of documents, whose parts are tokenized one by one, so that they are found again."""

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
        """The state of the front and the first document, which `MeshModel.warm` has exactly. None if that is the only
        one: then nothing would be spliced."""
        return reference.state[..., : len(self.front) + len(self.documents[names[0]]), :] if len(names) > 1 else None

    def known(self, compute: Callable[[Sequence[int]], torch.Tensor]) -> list[KnownText]:
        """The documents as `MeshModel.warm` computes them for later places."""
        neutral, found = self._comparison.ids(NEUTRAL), []
        for document in self.documents.values():
            tokens, first = (piece := Piece.of(document, self.front, neutral)).tokens[:-1], piece.first
            found.append(KnownText(tokens[first:], compute(tokens)[..., first:, :], first, PIECE_SEAM_TOKENS))
        return found


def prompt_documents(names: Sequence[str], about: str, turn: int) -> list[str]:
    """The names of a prompt's documents, among them `about` unless it is empty. The others and its place among them
    change with `turn`."""
    turned = [names[(3 * turn + place) % len(names)] for place in range(len(names))]
    chosen = [name for name in turned if name != about][: PROMPT_DOCUMENTS - bool(about)]
    if about:
        chosen.insert(turn % (len(chosen) + 1), about)
    return chosen


def check(
    model: Any, tokenizer: Any, documents: Mapping[str, str], questions: Sequence[Question], sibling: Any = None
) -> Comparison:
    """Ask all questions, each about some documents in changing order. `sibling`: the model that computes these ahead of
    time, if it is another one."""
    comparison = Comparison(model, tokenizer)
    prompts = Prompts(comparison, documents)
    known = prompts.known((comparison if sibling is None else Comparison(sibling, tokenizer)).compute)
    splicer = Splicer(model, comparison.geometry)
    names = list(documents)

    def spliced(tokens: Sequence[int], prefix: torch.Tensor | None) -> torch.Tensor:
        return splicer.splice(tokens, known, prefix)[0]

    for number, one in enumerate(questions or [Question(SUMMARY)] * len(names)):
        chosen = prompt_documents(names, one.document, number)
        reference = comparison.reference(prompts.prompt(chosen, one.question), one.answer, *one.other_answers)
        prefix = prompts.prefix(chosen, reference) if sibling is None else None
        comparison.add(reference, partial(spliced, prefix=prefix))
    return comparison
