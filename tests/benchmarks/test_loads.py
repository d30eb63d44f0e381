"""The benchmark of loads runs, and in its virtual time the bus does not wait for checksums."""

import pytest

from benchmarks.engines import loads

pytestmark = [pytest.mark.slow, pytest.mark.cluster]  # each test starts an agent


def test_load_keeps_the_bus_busy_in_virtual_time():
    rows = loads.bus(1, list(loads.BUS_GOALS))

    assert [row.met for row in rows] == [True] * 3, rows
    assert all(row.value > row.baseline_value for row in rows), "the first batch waits for its checksums"


def test_cpu_sections_yield_all_rows_at_tiny_size():
    rows = loads.vllm(1, total_bytes=32 << 20) + loads.sglang(1, pages=2)

    assert len(rows) == 2 * len(loads.MODELS) + 2
    assert all(row.value >= 0 for row in rows)
