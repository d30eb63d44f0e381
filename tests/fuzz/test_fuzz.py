"""Tests of the fuzzer itself, plus a short fuzzing run. `python -m tests.fuzz` runs longer."""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Callable

import pytest

from kvmesh.discovery.gossip.wire.codec import encode
from kvmesh.discovery.gossip.wire.errors import Cause
from kvmesh.discovery.gossip.wire.messages import Ping
from tests.fuzz.checks import OK, WAITING, Checks
from tests.fuzz.inputs import Input, Inputs, Target
from tests.fuzz.running import Runner, run_here

SEED = 20_260_101
INPUTS = 20_000


@pytest.mark.long  # a second of fuzzing
def test_fuzzer_finds_no_bugs_and_reaches_every_outcome() -> None:
    report = run_here(SEED, INPUTS)
    assert report.findings == []
    assert report.inputs == INPUTS
    outcomes = {outcome for _, outcome in report.outcomes}
    assert outcomes == {OK, WAITING, *Cause}, "every outcome is reached: the inputs are neither too wild nor too tame"
    for target in Target:
        assert report.outcomes[target.name.lower(), OK] > INPUTS // 200


def test_same_seed_generates_same_fuzz_inputs() -> None:
    first, second = Inputs(7), Inputs(7)
    assert first.batch(3, 100) == second.batch(3, 100)
    second.batch(4, 10)
    assert first.batch(3, 100) == second.batch(3, 100)
    assert first.batch(3, 100) != first.batch(4, 100)


def test_fuzz_finding_includes_replay_instructions(monkeypatch: pytest.MonkeyPatch) -> None:
    runner = Runner(SEED)

    def broken(given: Input) -> str:
        raise IndexError("out of range")

    monkeypatch.setattr(runner._checks, "outcome", broken)
    report = runner.run(5, 3)
    assert len(report.findings) == 3
    assert f"--seed {SEED} --first-batch 5" in report.findings[0]
    assert "IndexError: out of range" in report.findings[0]


@pytest.mark.parametrize(
    "takes_too_much",
    [lambda: bytes(8 << 20), lambda: [[] for _ in range(100_000)]],
    ids=["bytes", "objects"],
)
def test_fuzzer_detects_excessive_memory_use(
    monkeypatch: pytest.MonkeyPatch, takes_too_much: Callable[[], object]
) -> None:
    checks = Checks(Inputs(SEED))
    given = Input(Target.DECODE, encode(Ping(1, "a")))
    assert 0 < checks.memory(given) < 100_000
    kept: list[object] = []
    monkeypatch.setattr("tests.fuzz.checks.decode", lambda data: kept.append(takes_too_much()))
    monkeypatch.setattr(checks, "_check_round_trip", lambda message: None)
    with pytest.raises(AssertionError, match="bytes of memory"):
        checks.memory(given)


def test_fuzzer_detects_mismatch_between_whole_and_chunked_decoding() -> None:
    checks = Checks(Inputs(SEED))
    with pytest.raises(AssertionError, match="in pieces"):
        checks.in_pieces(Input(Target.STREAM, b"\x02\x81"), random.Random(1), OK)


@pytest.mark.long  # starts two processes
def test_fuzz_command_prints_summary_and_replay_line() -> None:
    command = [sys.executable, "-m", "tests.fuzz", "--inputs", "3000", "--seed", str(SEED)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "3000 inputs in" in ran.stdout
    assert " 0 findings" in ran.stdout
    assert f"replay: python -m tests.fuzz --seed {SEED} --first-batch 0 --inputs 3000" in ran.stdout
