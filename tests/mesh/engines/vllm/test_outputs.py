"""Sharing multimodal encoder outputs between engines, tested without vLLM.

An output that is promised to the scheduler is always delivered, and a lookup delays a request only briefly."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from kvmesh.agent.fetch.rates import RATE_WINDOW_S_LONG
from kvmesh.base.errors import KVMeshError
from kvmesh.engines.link import AgentLink, connect_to
from kvmesh.engines.vllm.encoder import outputs
from kvmesh.engines.vllm.encoder.outputs import EncoderOutputs, Medium, OutputLookups
from kvmesh.engines.vllm.media import NAMED_BY_CLIENT
from tests.support.agents import LocalAgents
from tests.support.proxied_agents import ProxiedAgents
from tests.support.waiting import wait_until

WIDTH = 8


def medium(name: str = "image", end: int = 120, **inputs) -> Medium:
    inputs = inputs or {"pixels": torch.zeros(3)}
    return Medium(name, 100, end, {argument: SimpleNamespace(data=data) for argument, data in inputs.items()})


def test_encoder_output_digest_covers_all_encoder_inputs() -> None:
    zeros = torch.zeros(2, 3)
    values = [
        zeros, zeros + 1, zeros.T, zeros.int(), zeros.bfloat16(), zeros.bool(), zeros[0, 0], zeros[:0], zeros[:1, 0],
        [zeros], [[zeros], zeros], [[zeros, zeros]], 1, 1.0, "1", None,
    ]  # fmt: skip
    media = [*(medium(pixels=value) for value in values), medium(embeds=zeros), medium("other", pixels=zeros)]
    assert len({variant.digest() for variant in media}) == len(media)
    assert medium(pixels=zeros.T, fps=2).digest() == medium(fps=2, pixels=torch.zeros(3, 2)).digest()


# --- through an agent ------------------------------------------------------------------------------------------------
@pytest.fixture
def shared(agents: LocalAgents) -> Iterator[EncoderOutputs]:
    agents.start("a")
    link = AgentLink(connect_to(agents.directory / "a.sock"))
    yield EncoderOutputs(link, model="m", tenant="t", dtype=torch.bfloat16, deadline_s=5)
    link.close()


@pytest.mark.parametrize("rows", [1, 64, 65, 1024, 1500])
def test_encoder_output_round_trips(shared: EncoderOutputs, rows: int) -> None:
    output = torch.rand(rows, WIDTH).bfloat16()
    assert shared.load("r", "image", rows, "") is None
    assert shared.save("r", "image", output, "")
    found = shared.load("r", "image", rows, "")
    assert found is not None
    assert torch.equal(found, output)


def test_encoder_output_hit_requires_same_image_tenant_weights_and_row_count(shared: EncoderOutputs) -> None:
    assert shared.save("r", "image", torch.rand(100, WIDTH).bfloat16(), "green")
    assert shared.load("r", "image", 100, "green") is not None
    assert shared.load("r", "image", 100, "") is None
    assert shared.load("r", "image", 100, "blue") is None
    assert shared.load("other weights", "image", 100, "green") is None
    assert shared.load("r", "another", 100, "green") is None
    assert shared.load("r", "image", 99, "green") is None


@pytest.mark.long  # two agents, and a link with a delay
def test_encoder_output_is_loaded_from_a_high_latency_peer(tmp_path: Path) -> None:
    """With high latency, a first small read of only the output's width would make the peer seem too slow for the
    rest."""
    with ProxiedAgents(tmp_path) as proxied:
        a, b = proxied.agents("ab")
        producer, consumer = (
            EncoderOutputs(
                AgentLink(lambda node=node: node.mesh),
                model="m",
                tenant="",
                dtype=torch.float32,
                deadline_s=20,
                width=576,
            )
            for node in (a, b)
        )
        assert producer.save("r", "image", output := torch.rand(64, 576), "")
        proxied.wait_known(producer._width_chain("r", "image", "")[1], {"a": 1})
        a.proxy.down.delay_s = 1.5 * RATE_WINDOW_S_LONG
        found = consumer.load("r", "image", 64, "")
        assert found is not None
        assert torch.equal(found, output)


# --- the scheduler's side --------------------------------------------------------------------------------------------
class FakeOutputStore:
    """A fake store of encoder outputs, whose calls can be made to hang."""

    def __init__(self) -> None:
        self.outputs: dict[str, torch.Tensor] = {}
        self.answers = threading.Event()
        self.answers.set()
        self.asked: list[str] = []
        self.decisions = 0

    def load(self, name: str, rows: int, salt: str, decides: bool) -> torch.Tensor | None:
        self.decisions += decides
        identifier = next(letter for letter in "abc" if medium(letter).digest() == name)
        self.asked.append(identifier)
        self.answers.wait(10)
        return self.outputs.get(identifier)


@pytest.fixture
def mesh() -> Iterator[FakeOutputStore]:
    mesh = FakeOutputStore()
    yield mesh
    mesh.answers.set()


@pytest.fixture
def lookups(mesh: FakeOutputStore) -> Iterator[OutputLookups]:
    lookups = OutputLookups(mesh.load, deadline_s=0.1)
    yield lookups
    mesh.answers.set()
    lookups._threads.shutdown(wait=True)


def wait_known(lookups: OutputLookups, media: list[Medium]) -> None:
    wait_until(lambda: lookups.are_known(media, 0, ""), 10, "the media were looked for")


def test_promised_encoder_output_is_delivered(mesh: FakeOutputStore, lookups: OutputLookups) -> None:
    mesh.outputs["a"] = torch.ones(100, WIDTH)
    media = [medium("a"), medium("b")]
    assert not lookups.promise("a")
    wait_known(lookups, media)
    assert lookups.promise("a")
    assert not lookups.promise("b")
    assert lookups.take("a") is mesh.outputs["a"]
    assert lookups.take("b") is None
    lookups.end_step(())
    assert lookups.are_known(media, 0, ""), "both are in the engine's own cache"
    lookups.end_step(["a"])
    wait_known(lookups, media)
    assert sorted(mesh.asked) == ["a", "a", "b"]


def test_encoder_output_that_arrives_after_scheduling_is_not_used(
    mesh: FakeOutputStore, lookups: OutputLookups
) -> None:
    """Once the request is scheduled, vLLM runs the encoder itself."""
    mesh.outputs["a"] = torch.ones(100, WIDTH)
    mesh.answers.clear()
    lookups.are_known([medium("a")], 0, "")
    assert not lookups.promise("a")
    mesh.answers.set()
    wait_until(lambda: lookups._lookups["a"].job.done(), 10, "it comes")
    assert lookups.take("a") is None


def test_encoder_cache_miss_is_retried_while_the_request_is_queued(
    mesh: FakeOutputStore, lookups: OutputLookups
) -> None:
    lookups._clock, media = lambda: 0.0, [medium("a")]
    wait_known(lookups, media)
    mesh.outputs["a"] = torch.ones(100, WIDTH)
    wait_known(lookups, media)
    assert not lookups.promise("a"), "the miss is fresh"
    lookups._clock = lambda: outputs.LOOKUP_REPEAT_S
    wait_known(lookups, media)
    assert lookups.promise("a")
    lookups._clock = lambda: 1000.0
    wait_known(lookups, media)
    assert mesh.asked == ["a", "a"], "a hit is not repeated"


def test_lookup_retries_are_bounded_and_only_the_first_retry_delays_the_request(
    mesh: FakeOutputStore, lookups: OutputLookups
) -> None:
    waits, media = [], [medium("a")]
    for step in range(20):
        lookups._clock = lambda step=step: 100.0 * step
        mesh.answers.clear()
        waits.append(not lookups.are_known(media, 0, ""))
        mesh.answers.set()
        lookups._lookups["a"].job.result(10)
    assert waits == [True, True] + [False] * 18
    assert (len(mesh.asked), mesh.decisions) == (1 + outputs.LOOKUP_REPEATS_MAX, 1)


def test_lookup_skips_media_covered_by_the_kv_cache_or_with_a_client_supplied_id(
    mesh: FakeOutputStore, lookups: OutputLookups
) -> None:
    assert lookups.are_known([medium("a", end=120)], 120, "")
    assert lookups.are_known([medium(f"{NAMED_BY_CLIENT}logo")], 0, ""), "anybody may choose this name"
    assert mesh.asked == []


def test_hung_agent_delays_only_the_first_request_until_its_lookup_times_out(
    mesh: FakeOutputStore, lookups: OutputLookups, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "OUTPUT_GRACE_S", 0.05)
    mesh.answers.clear()
    start = time.monotonic()
    wait_known(lookups, [medium("a")])
    assert time.monotonic() - start >= 0.15
    assert lookups.are_known([medium("b")], 0, ""), "the next one does not wait"
    mesh.answers.set()
    wait_until(lambda: not lookups.are_known([medium("c")], 0, "") or "c" in mesh.asked, 10, "the agent is asked again")


def test_aborted_request_releases_its_fetched_encoder_outputs(mesh: FakeOutputStore, lookups: OutputLookups) -> None:
    mesh.outputs["a"] = torch.ones(100, WIDTH)
    wait_known(lookups, [medium("a")])
    lookups.forget(["a", "b"])
    assert not lookups.promise("a")
    assert lookups._held_bytes() == 0


def test_encoder_outputs_are_looked_up_again_after_a_reset(mesh: FakeOutputStore, lookups: OutputLookups) -> None:
    mesh.outputs["a"] = torch.ones(100, WIDTH)
    wait_known(lookups, [medium("a")])
    lookups.reset()
    assert not lookups.promise("a")
    wait_known(lookups, [medium("a")])
    assert lookups.promise("a")
    assert lookups.take("a") is not None
    lookups.reset()
    wait_known(lookups, [medium("a")])
    assert mesh.asked == ["a", "a", "a"]


def test_memory_of_held_encoder_outputs_is_bounded(
    mesh: FakeOutputStore, lookups: OutputLookups, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outputs, "HELD_BYTES_MAX", 100)
    mesh.outputs = dict.fromkeys("abc", torch.ones(100, WIDTH))
    wait_known(lookups, [medium(name) for name in "abc"])
    assert 1 <= sum(map(lookups.promise, "abc")) <= outputs.OUTPUT_THREADS, "the others are encoded"


def test_queued_encoder_lookup_is_skipped_once_no_request_needs_it(
    mesh: FakeOutputStore, lookups: OutputLookups
) -> None:
    mesh.answers.clear()
    lookups.are_known([medium(name) for name in "abc"], 0, "")
    lookups.forget(["c"])
    mesh.answers.set()
    lookups._threads.shutdown(wait=True)
    assert sorted(mesh.asked) == ["a", "b"]


def test_encoder_output_gets_no_key_if_its_media_id_is_reused_for_other_pixels(lookups: OutputLookups) -> None:
    wait_known(lookups, [first := medium("a")])
    assert lookups.name_of(first) == first.digest()
    assert lookups.name_of(medium("a", pixels=torch.ones(3))) is None


@pytest.mark.parametrize("selector", ["salt", "label"])
def test_purge_between_a_saves_check_and_its_commit_leaves_no_piece(agents: LocalAgents, selector: str) -> None:
    def purge_once(_mesh) -> None:
        if not purges:
            purges.append(agents.mesh("a").purge(**{selector: "acme"}))
        else:
            raise KVMeshError("a later check finds the purge")

    purges = []
    agent = agents.start("a")
    link = AgentLink(connect_to(agents.directory / "a.sock"))
    shared = EncoderOutputs(link, model="m", tenant="", dtype=torch.float32, deadline_s=10)
    with contextlib.closing(link), contextlib.suppress(KVMeshError):
        shared.save("r", "image", torch.ones(10, WIDTH), "acme", "acme", purge_once)

    assert purges[0]["complete"]
    assert not agents.do(agent.store.stats).chunks
