"""Smoke tests: each benchmark runs at a tiny size and yields values, and a missing baseline is reported as skipped."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from benchmarks.engines import crossover, encoder, gpu, state_splice
from benchmarks.storage import disk, keys, local
from benchmarks.support.figures import Figure, Section, Skip
from benchmarks.support.throttled_link import BURST_S, Link
from benchmarks.transfer import (
    core_scaling,
    cpu_costs,
    wire,
    wire_baselines,
    wire_bulk,
    wire_cost,
    wire_encrypted,
    wire_many,
)
from kvmesh.engines.vllm.worker.worker import MeshConnectorWorker
from kvmesh.transport.zmq import zmtp
from tests.support import late_gpu

MIB = 1 << 20


@pytest.fixture
def simulated_gpu(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    late_gpu.install(monkeypatch)
    monkeypatch.setattr(gpu, "used_on_other_gpus", lambda: 0)
    yield
    late_gpu.wait_until_unregistered()


def test_wire_benchmark_has_all_data_plane_sections() -> None:
    names = {"tcp", "shm", "two-holders", "readers", "readers-together", "memory"}
    assert set(wire.SECTIONS) >= names


def test_key_benchmark_has_values_and_baselines() -> None:
    assert all(row.value and row.baseline_value for row in keys.chains(1, 4096))


@pytest.mark.slow  # starts agents
@pytest.mark.cluster
@pytest.mark.parametrize(
    ("section", "rows"),
    [
        (lambda rounds: local.copies(rounds, count=4), 2),
        (lambda rounds: local.leases(rounds, count=4), 4),
        (lambda rounds: wire_cost.memory(rounds, totals=(8 * MIB,)), 1),
        (lambda rounds: wire_encrypted.with_unauthenticated_peers(rounds, blocks=1), 1),
        (lambda rounds: core_scaling.lanes(rounds, total=32 * MIB), 2),
        (lambda rounds: core_scaling.ceiling(rounds, total=64 * MIB), 1),
        (lambda rounds: disk.start(rounds, count=300), 1),
        (lambda rounds: encoder.hooks(rounds, images=2), 3),
        (lambda rounds: wire_many.two_holders(rounds, total=4 * MIB, link_bytes_per_s=40e6), 1),
        (lambda rounds: wire_many.readers(rounds, total=2 * MIB, nodes=2, gets=2, chunk_bytes=64 << 10), 1),
    ],
    ids=[
        "copies",
        "leases",
        "memory",
        "strangers",
        "lanes",
        "ceiling",
        "disk-start",
        "encoder-hooks",
        "two-holders",
        "readers",
    ],
)
def test_section_yields_all_rows_at_tiny_size(section: Section, rows: int) -> None:
    figures = section(1)
    assert len(figures) == rows
    assert all(row.value is not None and row.value >= 0 and row.skipped is None for row in figures)


@pytest.mark.slow  # starts agents
@pytest.mark.cluster
def test_agents_with_simulated_copy_cost_accept_short_payloads() -> None:
    """The last piece of a chunk may be so short that a real holder joins it to its header."""
    with core_scaling.pair(1, MIB, COPY_NS=core_scaling.COPY_NS) as (holder, reader):
        get = wire_bulk.fetched(holder, reader, zmtp.JOINED_BYTES_MAX, 1)
        get.prepare()
        get.action()
        get.prepare()
        assert reader.mesh.stats()["transport"]["malformed"] == 0


@pytest.mark.slow  # starts agents
@pytest.mark.cluster
def test_shm_benchmark_yields_a_value_or_skips_if_shm_was_not_used() -> None:
    (row,) = wire_bulk.shm(1, total=4 * MIB)
    assert (row.value is None) == (row.skipped is not None)
    assert row.skipped is None or "bytes went through shared memory" in row.skipped


@pytest.mark.slow  # starts agents, and the baselines that are installed
@pytest.mark.cluster
def test_tcp_benchmark_compares_with_baselines() -> None:
    rows = wire_bulk.tcp(1, total=4 * MIB)
    assert rows[0].ratio is not None
    assert all((row.value is None) == (row.skipped is not None) for row in rows)
    assert [row.goal_ratio for row in rows] == [0.9, 1.2, 1.2]


@pytest.mark.slow  # starts agents
@pytest.mark.cluster
@pytest.mark.usefixtures("simulated_gpu")
def test_gpu_benchmark_runs_on_simulated_gpu() -> None:
    shape = gpu.Shape("tiny", 3, 2, 64)
    with late_gpu.stream(None):
        assert [row.met for row in gpu.right_bytes(1)] == [True]
        with gpu.client("64MiB") as mesh:
            rows = gpu.copies(mesh, shape, 1, chunks=2)
        rows += gpu.harm(1, shape)
    assert [row.name for row in rows if row.value is None] == ["tiny: load", "tiny: save"], "vLLM is not here"


@pytest.mark.slow  # starts agents
@pytest.mark.cluster
@pytest.mark.usefixtures("simulated_gpu")
def test_gpu_benchmark_detects_corrupt_byte(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MeshConnectorWorker, "note_model_work", lambda _: None)
    with late_gpu.stream(None), pytest.raises(AssertionError, match="wrong bytes"):
        gpu.right_bytes(1)


@pytest.mark.slow  # loads a model and starts four agents
@pytest.mark.cluster
@pytest.mark.model
def test_crossover_benchmark_runs_on_tiny_model(tmp_path: Path) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=4096, hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2,
        num_key_value_heads=1, head_dim=512, max_position_embeddings=256,
    )  # fmt: skip
    LlamaForCausalLM(config).save_pretrained(tmp_path)  # type: ignore[no-untyped-call]
    rows = crossover.measured(1, lengths=(16, 32), links_mbit=(1,), folder=tmp_path, chunk_tokens=16)
    assert [row.unit for row in rows] == ["ms", "ms", "tokens"] * 2
    assert rows[2].value is None, "a link of 1 Mbit/s won against a model of two tiny layers"


@pytest.mark.slow  # loads two models and starts an agent
@pytest.mark.cluster
@pytest.mark.model
def test_non_prefix_reuse_benchmark_runs_on_tiny_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.mesh.engines.support import save_tiny_model

    for name in ("tiny", "tiny-Instruct"):
        save_tiny_model(tmp_path / name, " ".join(state_splice.DOCUMENTS.values()))
    monkeypatch.setattr(state_splice, "QUESTIONS", state_splice.QUESTIONS[:2])
    monkeypatch.setattr(state_splice, "POSITIONS_MIN", 1)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    rows = state_splice.splice(1, str(tmp_path / "tiny-Instruct"))
    assert len(rows) == 2 + 4 * (len(state_splice.GOALS) + 1) + 1
    assert all(row.value is not None and row.value >= 0 for row in rows)
    assert not (tmp_path / "state").exists(), "a benchmark allows near= to nobody else"


def test_missing_baseline_is_skipped_with_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire_baselines, "FOLDER", Path("/nonexistent"))
    with pytest.raises(Skip, match="no-such-package"):
        wire_baselines.need_package("no-such-package")


@pytest.mark.slow  # starts a process
def test_baseline_is_skipped_if_its_server_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire_baselines, "need_package", lambda _: None)
    monkeypatch.setattr(wire_baselines, "FOLDER", Path("/nonexistent"))
    with pytest.raises(Skip, match="mooncake-serve exited"), wire_baselines.mooncake(4096, 1):
        pass


@pytest.mark.slow  # starts a server process
@pytest.mark.parametrize("baseline", [wire_baselines.raw_tcp, wire_baselines.memcpy])
def test_baseline_transfer_runs_without_error(baseline: wire_bulk.Baseline) -> None:
    with baseline(MIB // 16, 3) as call:
        call()


def test_memcpy_baseline_copies_all_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    copied: list[int] = []
    monkeypatch.setattr(np, "copyto", lambda target, source: copied.append(len(target)))
    with wire_baselines.memcpy(MIB, 3) as call:
        call()
    assert copied == [MIB] * 3


def test_simulated_link_shares_bandwidth_among_senders() -> None:
    link = Link(1000.0)
    assert link.delay_s(100, now=10.0) == pytest.approx(0.1 - BURST_S)
    assert link.delay_s(100, now=10.0) == pytest.approx(0.2 - BURST_S)
    assert link.delay_s(100, now=11.0) == pytest.approx(0.1 - BURST_S), "an idle link saves up no more than its burst"


def test_crossover_is_prompt_length_from_which_fetch_always_beats_prefill() -> None:
    space = local.space(4096)
    rows = crossover.figures_of("a link", [(16, 1.0, 2.0), (32, 3.0, 2.5), (48, 3.5, 4.0)], space)
    assert (rows[-1].value, rows[-1].unit) == (48, "tokens")
    never = crossover.figures_of("a link", [(16, 3.0, 2.0)], space)[-1]
    assert never == Figure("over a link fetching wins from", None, "tokens", skipped=never.skipped)


@pytest.mark.long  # compiles the meter, and moves chunks of their real sizes
@pytest.mark.cluster
@pytest.mark.parametrize(("section", "rows"), [(cpu_costs.encrypted, 16), (cpu_costs.disk, 8)])
def test_gil_meter_measures_an_agent(section, rows) -> None:
    try:
        figures = section(1, total=32 * MIB)
    except Skip as why:
        pytest.skip(str(why))

    assert len(figures) == rows
    assert all(row.value > 0 for row in figures)
