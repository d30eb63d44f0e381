"""A short seeded run of each harness, and tests of the runner. `make fuzz-parsers` runs longer."""

from __future__ import annotations

import itertools
import logging
import re
from collections.abc import Iterator

import pytest

from tests.fuzz.parsers.choices import Case, Choices
from tests.fuzz.parsers.running import MIB, LoggedErrors, Runner, open_runner, random_inputs

SEED = 20_270_104
RUNS = {
    "wire": (
        3000,
        {
            "handshake": "ready, refused, waiting",
            "calls": "delivered, refused",
            "records": "delivered, refused, waiting",
            "requests": "accepted, refused",
            "chunk_stream": "received, corrupt, incomplete",
            "lease_requests": "leased, refused",
            "lease_replies": "accepted, refused",
            "shm_hello": "welcomed, refused",
            "shm_welcome": "mapped, refused",
            "nixl_offer": "accepted, refused",
        },
    ),
    "node": (
        1500,
        {
            "read_only_query": "accepted, refused",
            "member_call": "accepted, refused",
            "client_requests": "sent",
            "http_request": "answered, refused",
            "kv_events": "stored",
            "journal_answers": "accepted, malformed",
        },
    ),
    "files": (
        200,
        {
            "stored_disk": "all chunks, fewer chunks",
            "trace": "accepted, refused",
            "request_log": "accepted, refused",
            "config": "accepted, refused",
        },
    ),
    "router": (300, {"proxy": "unchanged, rewritten", "picker": "unchanged", "websocket": "relayed, refused"}),
    "c": (1000, dict.fromkeys(("copies", "checksums", "scattered_copies", "transfer"), "equal")),
}
"""For each harness: how many inputs it gets, and the outcomes that each of its cases must reach."""
NEEDED_MODULES = {"router": "grpc", "c": "kvmesh.transport._hashed_buffer"}


@pytest.mark.long  # a few seconds of fuzzing
@pytest.mark.parametrize("harness", RUNS)
def test_harness_finds_no_bugs_and_reaches_its_outcomes(harness: str, request: pytest.FixtureRequest) -> None:
    if harness in NEEDED_MODULES:
        pytest.importorskip(NEEDED_MODULES[harness])
    inputs, outcomes = RUNS[harness]

    with open_runner(harness) as runner:
        for data in itertools.islice(random_inputs(SEED + request.config.getoption("seed")), inputs):
            runner.check(data)

    assert not runner.findings, "\n\n".join(runner.findings.values())
    expected = {f"{case}: {name}" for case, names in outcomes.items() for name in names.split(", ")}
    assert expected <= set(runner.outcomes), "the inputs are too wild or too tame"


@pytest.fixture
def logged() -> Iterator[LoggedErrors]:
    handler = LoggedErrors()
    logging.getLogger().addHandler(handler)
    yield handler
    logging.getLogger().removeHandler(handler)


def raises(_: Choices) -> str:
    raise IndexError("out of range")


def logs_an_error(_: Choices) -> str:
    logging.getLogger("kvmesh").error("a task failed", exc_info=KeyError("missing"))
    return "ok"


def allocates(_: Choices) -> str:
    return str(len(bytes(64 * MIB)))


@pytest.mark.parametrize(
    ("case", "text"), [(raises, "IndexError"), (logs_an_error, "KeyError"), (allocates, "bytes of memory")]
)
def test_finding_is_reported_once_with_an_input_that_repeats_it(case: Case, text: str, logged: LoggedErrors) -> None:
    runner = Runner("wire", [case], logged)
    for data in itertools.islice(random_inputs(SEED), 50):
        runner.check(data)
    [finding] = runner.findings.values()
    assert text in finding

    replay = Runner("wire", [case], logged)
    replay.check(bytes.fromhex(re.search(r"parsers wire --input (\w+)", finding)[1]))
    assert replay.findings.keys() == runner.findings.keys()
