"""The accuracy metrics of `kvmesh check`: top-1 agreement with a full prefill, and correct answers that turn wrong."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from kvmesh.engines.transformers.splice.check import PROMPT_DOCUMENTS, Comparison, has_fact, prompt_documents
from tests.mesh.engines.support import llama, prompt

pytestmark = pytest.mark.model
ASKED: list[int] = prompt(60, seed=1)[0].tolist()
OTHER: list[int] = prompt(60, seed=2)[0].tolist()


class FakeTokenizer:
    """A tokenizer that reads the model's first reply as `computed`, and any other one as `other`."""

    def __init__(self, computed: str, other: str) -> None:
        self._texts = computed, other
        self._first: list[int] | None = None

    def decode(self, reply: Sequence[int]) -> str:
        self._first = self._first or list(reply)
        return self._texts[list(reply) != self._first]


def compared(computed: str, other: str, fact: str, *, state_of: list[int] = OTHER) -> Comparison:
    """Compare one question's response on the KV cache of the tokens `state_of` with that after a full prefill."""
    comparison = Comparison(llama(), FakeTokenizer(computed, other))
    comparison.add(comparison.reference(ASKED, fact), lambda _: comparison.compute(state_of))
    return comparison


@pytest.mark.parametrize(
    ("reply", "fact"),
    [
        ("It costs 38 euros.", "38 euros"),
        ("38", "38"),
        ("It is 38.", "38"),
        ("$38, and no more", "38"),
        ("at 9:30am", "9:30"),
        ("On Wednesday.", "wednesday"),
        ("No, it is not.", "no"),
        ("押金是38欧元", "38欧元"),
        ("see (a+b)", "(a+b)"),
    ],
)
def test_has_fact_finds_expected_answer_inside_longer_reply(reply: str, fact: str) -> None:
    assert has_fact(reply, fact)


@pytest.mark.parametrize("reply", ["138", "380", "38.50", "38,000", "0.38", "9:38", "1,38", "3.8", ""])
def test_has_fact_does_not_match_substring_of_a_number(reply: str) -> None:
    assert not has_fact(reply, "38")


@pytest.mark.parametrize(("reply", "fact"), [("I do not know.", "no"), ("unsafe", "safe"), ("Sixteen", "six")])
def test_has_fact_does_not_match_substring_of_a_word(reply: str, fact: str) -> None:
    assert not has_fact(reply, fact)


def test_identical_kv_cache_passes_accuracy_check() -> None:
    verdict = compared("38 euros", "nothing", "38", state_of=ASKED).verdict()
    assert (verdict.passed, verdict.equal, verdict.kl, verdict.answers, verdict.lost) == (True, 1.0, 0.0, 1, 0)


def test_reworded_but_correct_reply_does_not_count_as_lost_answer() -> None:
    comparison = compared("38 euros", "The price is 38 euros.", "38")
    verdict = comparison.verdict(equal_min=0)
    assert (verdict.passed, verdict.answers, verdict.lost) == (True, 1, 0)
    assert verdict.equal < 0.95
    assert verdict.kl > 0
    assert not comparison.verdict().passed


@pytest.mark.parametrize("other", ["83 euros", "380 euros", "I do not know."])
def test_reply_missing_the_expected_answer_fails_accuracy_check(other: str) -> None:
    verdict = compared("38 euros", other, "38").verdict(equal_min=0)
    assert (verdict.passed, verdict.answers, verdict.lost) == (False, 1, 1)


@pytest.mark.parametrize(("computed", "fact"), [("380 euros", "38"), ("38 euros", "")], ids=["wrong", "not known"])
def test_accuracy_check_scores_only_questions_the_baseline_answers_correctly(computed: str, fact: str) -> None:
    verdict = compared(computed, "nothing", fact).verdict(equal_min=0)
    assert (verdict.answers, verdict.lost, verdict.passed) == (0, 0, False)


@pytest.mark.parametrize("names", ["a", "ab", "abcd", "abcdefgh"])
def test_relevant_document_rotates_through_prompt_positions(names: str) -> None:
    size = min(len(names), PROMPT_DOCUMENTS)
    prompts = [prompt_documents(names, "a", turn) for turn in range(size)]
    assert [chosen.index("a") for chosen in prompts] == list(range(size))
    assert {len(set(chosen)) for chosen in prompts} == {size}
