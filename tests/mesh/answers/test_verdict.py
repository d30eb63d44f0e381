"""The distance between next-token probabilities, the verdict, and the document's length."""

import pytest

from kvmesh.answers.quiz import document_tokens
from kvmesh.answers.verdict import NotProvenError, distance, judge


@pytest.mark.parametrize(
    ("other", "expected"),
    [({"a": 0.7, "b": 0.1}, 0), ({"a": 0.7, "c": 0.1}, 0), ({"a": 0.5, "b": 0.3}, 0.2), ({"c": 0.7, "d": 0.1}, 0.6)],
    ids=["equal", "a tie for the last place", "shifted", "other tokens"],
)
def test_distance(other, expected):
    certain = [{"a": 1.0}] * 16
    assert distance([certain, [{"a": 0.7, "b": 0.1}]], [certain, [other]]) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("hit", "noise", "sensitivity", "verdict"),
    [
        (0.026, 0.0, 0.4, "passed"),
        (0.07, 0.035, 0.4, "passed"),
        (0.11, 0.004, 0.4, "failed"),
        (0.5, 0.08, 0.4, "failed"),
        (0.11, 0.08, 0.9, "not_proven"),
        (0.0, 0.0, 0.02, "not_proven"),
    ],
)
def test_verdict(hit, noise, sensitivity, verdict):
    assert judge(hit, noise, sensitivity)[0] == verdict


def test_document_has_whole_chunks_and_fits_the_context():
    assert document_tokens(256, None) == 3072 + 16
    assert document_tokens(1920, 131_072) == 3 * 1920 + 16
    assert document_tokens(256, 2048) == 1792 + 16
    with pytest.raises(NotProvenError, match="too short"):
        document_tokens(256, 256)
