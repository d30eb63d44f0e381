"""The quiz and its verdict, for healthy and faulty replicas of a model that is a function."""

import math
import random

import pytest

from kvmesh.tools.answers.baselines import choose_questions
from kvmesh.tools.answers.distances import distance, shift
from kvmesh.tools.answers.errors import NotProvenError
from kvmesh.tools.answers.questions import Answer, Question
from kvmesh.tools.answers.quiz import DECODED_TOKENS, make_quiz, shape_of
from kvmesh.tools.answers.verdict import Evidence, OwnAnswers, judge, judge_turn
from tests.support.copying_model import NVFP4, CopyingModel, tokenize


def judged(writer=None, reader=None, chunk_tokens=256, seed=0, **fault):
    writer, reader = writer or CopyingModel("H100"), reader or CopyingModel("B200")
    quiz = make_quiz(shape_of(chunk_tokens, 0, None), tokenize, random.Random(seed))

    def ask(document):
        return lambda question: writer.answer(document + question.tokens)

    questions = [asked.question for asked in choose_questions(quiz, ask(quiz.document), ask(quiz.without_facts))]

    def answers(model, document, **how):
        return [model.answer(document + question.tokens, **how) for question in questions]

    own = [OwnAnswers(answers(model, quiz.document), answers(model, quiz.twin)) for model in (writer, reader)]
    hit = answers(reader, quiz.document, cached_by=writer, **fault)
    shape = quiz.shape
    return judge(
        Evidence(questions, *own, hit, answers(writer, quiz.without_facts), shape.section_tokens, shape.cached_tokens)
    )


@pytest.mark.parametrize("chunk_tokens", [1, 16, 64, 256, 528, 1920])
@pytest.mark.parametrize("rounding", [0.0, 0.04, 0.1])
def test_healthy_replicas_pass(chunk_tokens, rounding):
    assert judged(CopyingModel("H100", rounding), CopyingModel("B200", rounding), chunk_tokens).verdict == "passed"


@pytest.mark.parametrize(
    ("chunk_tokens", "chunk"), [*((256, chunk) for chunk in range(12)), (64, 0), (64, 23), (64, 47), (1920, 1)]
)
def test_one_wrong_chunk_fails_wherever_it_is(chunk_tokens, chunk):
    wrong = range(chunk * chunk_tokens, (chunk + 1) * chunk_tokens)

    verdict, reason, _ = judged(chunk_tokens=chunk_tokens, seed=chunk, wrong=wrong)

    assert verdict == "failed"
    assert int(reason.split("position ")[1].split(".")[0].replace(",", "")) in wrong


@pytest.mark.parametrize("block", range(16))
def test_one_wrong_block_in_each_chunk_fails_wherever_it_is(block):
    wrong = {position for position in range(3072) if position % 256 // 16 == block}
    assert judged(seed=block, wrong=wrong).verdict == "failed"


@pytest.mark.parametrize(("disturbance", "verdict"), [(0.12, "not_proven"), (0.3, "failed")])
def test_fault_in_all_positions_never_passes_and_only_a_proven_one_is_to_be_purged(disturbance, verdict):
    judgement = judged(disturbance=disturbance)

    assert (judgement.verdict, judgement.differs) == (verdict, True)
    assert ("purge" in judgement.reason) == (verdict == "failed")


@pytest.mark.parametrize("seed", range(5))
def test_healthy_4_bit_replicas_of_two_gpu_types_are_not_proven_and_not_to_be_purged(seed):
    verdict, reason, differs = judged(CopyingModel("H100", NVFP4), CopyingModel("B200", NVFP4), seed=seed)

    assert (verdict, differs) == ("not_proven", False)
    assert "these replicas differ by 0." in reason
    assert "purge" not in reason


def test_4_bit_replicas_that_round_alike_pass_unless_a_chunk_is_wrong():
    replicas = CopyingModel("B200", NVFP4), CopyingModel("B200", NVFP4)

    assert judged(*replicas).verdict == "passed"
    assert judged(*replicas, wrong=range(768, 1024)).verdict != "passed"


@pytest.mark.parametrize(("rounding", "verdict"), [(0.04, "failed"), (NVFP4, "not_proven")])
def test_other_weights_never_pass(rounding, verdict):
    judgement = judged(CopyingModel("H100", rounding, weights="base"), CopyingModel("H100", rounding))

    assert judgement.verdict == verdict
    assert "these replicas differ" in judgement.reason


@pytest.mark.parametrize("chunk_tokens", [64, 256])
@pytest.mark.parametrize("seed", range(3))
def test_model_that_recalls_half_of_the_tokens_passes_unless_a_chunk_is_wrong(chunk_tokens, seed):
    replicas = CopyingModel("H100", recalled_share=0.5), CopyingModel("B200", recalled_share=0.5)

    assert judged(*replicas, chunk_tokens, seed).verdict == "passed"
    assert judged(*replicas, chunk_tokens, seed, wrong=range(1024, 1024 + chunk_tokens)).verdict == "failed"


def test_model_that_recalls_nothing_is_not_proven():
    verdict, reason, _ = judged(CopyingModel("H100", recalled_share=0), CopyingModel("H100", recalled_share=0))

    assert (verdict, "recalls too little of 12 of" in reason) == ("not_proven", True)


@pytest.mark.parametrize(
    ("turn_shift", "noise", "verdict"),
    [(0.1, 0.0, "passed"), (0.25, 0.05, "not_proven"), (0.5, 0.05, "failed"), (0.5, 0.2, "passed")],
)
def test_later_turn_is_judged_by_the_noise(turn_shift, noise, verdict):
    assert judge_turn(turn_shift, noise).verdict == verdict


def answer_of(probabilities):
    return Answer(0, {text: math.log(probability) for text, probability in probabilities.items()})


@pytest.mark.parametrize(
    ("other", "expected"),
    [({"a": 0.7, "b": 0.1}, 0), ({"a": 0.7, "c": 0.1}, 0), ({"a": 0.5, "b": 0.3}, 0.2), ({"c": 0.7, "d": 0.1}, 0.6)],
    ids=["equal", "a tie for the last place", "shifted", "other tokens"],
)
def test_distance_is_that_of_the_kind_of_question_where_it_is_larger(other, expected):
    questions = [Question([1], 5, 2)] * 16 + [Question([1])]
    certain = [answer_of({"a": 1.0})] * 16

    found = distance(questions, [*certain, answer_of({"a": 0.7, "b": 0.1})], [*certain, answer_of(other)])

    assert found == pytest.approx(expected)


def test_shift_sees_a_change_in_a_certain_answer_and_leaves_out_a_few_outliers():
    certain, shifted = answer_of({"a": 1.0, "b": 1e-6}), answer_of({"a": 1.0, "b": 1e-6 * math.e})

    assert shift([certain] * 8, [shifted] * 8) == pytest.approx(0.5)
    assert shift([certain] * 8, [certain] * 7 + [answer_of({"b": 1.0, "a": 1e-6})]) == 0


@pytest.mark.parametrize(
    ("engine", "expected"),
    [
        ((256, 0, None), (256, 3072, 4, 3584)),
        ((16, 1, None), (64, 3072, 5, 3392)),
        ((1920, 2, 131_072), (1920, 5760, 6, 7680)),
        ((256, 0, 3500), (256, 3072, 4, None)),
        ((256, 0, 2048), (256, 1792, 4, None)),
        ((256, 0, 512), (256, 256, 4, None)),
        ((16, 0, 140), (64, 64, 4, None)),
    ],
)
def test_quiz_has_whole_chunks_and_fits_the_context(engine, expected):
    shape = shape_of(*engine)
    quiz = make_quiz(shape, tokenize, random.Random(0))

    assert shape == expected
    assert len(quiz.document) == shape.cached_tokens + shape.ending_tokens
    assert sum(ours != theirs for ours, theirs in zip(quiz.document, quiz.twin, strict=True)) == 1
    assert all(quiz.document[quote.position] == quote.token_id for quotes in quiz.quotes for quote in quotes)
    if shape.turn_end:
        assert (quiz.turn[: len(quiz.document)], len(quiz.turn)) == (quiz.document, shape.turn_end - DECODED_TOKENS)


def test_context_without_room_for_a_chunk_is_named():
    with pytest.raises(NotProvenError, match="too short"):
        shape_of(256, 0, 256)
