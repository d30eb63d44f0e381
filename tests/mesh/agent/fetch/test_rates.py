"""`Rates`: estimating the bandwidth and round-trip time to each peer from reads, and ignoring misleading samples."""

from __future__ import annotations

import pytest

from kvmesh.agent.fetch.rates import RATE_CONFIRMED_S, RATE_LAPSE_S, RATE_PATHS_MAX, RATE_STALE_S, PeerPath, Rates

MIB = 1 << 20
A = PeerPath("a", "zmq")


def read(rates: Rates, bytes_per_s: float, *, start: float, chunks: int = 16, path: PeerPath = A) -> float:
    """Record a read of `chunks` MiB at a constant bandwidth. Returns its end time."""
    rates.began(path, start)
    for chunk in range(1, chunks + 1):
        rates.answered(path, MIB, start + chunk * MIB / bytes_per_s)
    end = start + chunks * MIB / bytes_per_s
    rates.ended(path, end)
    return end


def test_bandwidth_is_unknown_before_the_first_read() -> None:
    rates = Rates()
    assert rates.bytes_per_s(A, 1.0) is None
    assert rates.one_more(A, 1.0) is None
    assert rates.rtt_s(A, None) == 0.0
    assert rates.rtt_s(A, 0.25) == 0.25
    assert rates.document(1.0) == []


def test_constant_bandwidth_is_measured() -> None:
    rates = Rates()
    end = read(rates, 1e8, start=1.0)
    assert rates.bytes_per_s(A, end) == pytest.approx(1e8)
    assert rates.bytes_per_s(PeerPath("a", "shm"), end) is None, "another path"


def test_bandwidths_of_concurrent_reads_add_up() -> None:
    """Two reads that get 50 MB/s each: the path gives 100 MB/s, and a third read may expect a third of it."""
    rates = Rates()
    rates.began(A, 1.0)
    rates.began(A, 1.0)
    for chunk in range(1, 17):
        rates.answered(A, MIB, 1.0 + chunk * MIB / 5e7)
        rates.answered(A, MIB, 1.0 + chunk * MIB / 5e7)
    rate = rates.bytes_per_s(A, 1.4)
    assert rate == pytest.approx(1e8, rel=0.01)
    assert rates.one_more(A, 1.4) == pytest.approx(rate / 3)
    rates.ended(A, 1.4)
    rates.ended(A, 1.4)
    assert rates.one_more(A, 1.4) == rate


def test_idle_time_between_reads_does_not_lower_the_bandwidth_estimate() -> None:
    rates = Rates()
    for start in (1.0, 5.0, 9.0):
        end = read(rates, 1e8, start=start)
    assert rates.bytes_per_s(A, end) == pytest.approx(1e8, rel=0.01)


def test_too_short_read_gives_no_bandwidth_sample() -> None:
    rates = Rates()
    rates.began(A, 1.0)
    rates.answered(A, 1000, 1.01)
    rates.ended(A, 1.02)
    assert rates.bytes_per_s(A, 1.02) is None
    rates.began(A, 2.0)
    rates.answered(A, 64 * MIB, 2.0001)
    rates.ended(A, 2.0001)
    assert rates.bytes_per_s(A, 2.1) is None


def test_few_bytes_in_a_long_time_mark_a_path_as_slow() -> None:
    rates = Rates()
    rates.began(A, 1.0)
    rates.answered(A, 1000, 2.0)
    assert rates.bytes_per_s(A, 2.0) == pytest.approx(1000)


@pytest.mark.parametrize("size_bytes", [4, 4096, 72 << 10, MIB - 1])
@pytest.mark.parametrize("known", [None, 1e9])
def test_stall_in_a_small_read_lowers_the_bandwidth_estimate_only_temporarily(
    size_bytes: int, known: float | None
) -> None:
    """Taken as a sample, 4 bytes in 0.15 s would prevent all reads from the peer until the estimate expires."""
    rates = Rates()
    start = 1.0 if known is None else read(rates, known, start=1.0)
    rates.began(A, start)
    rates.answered(A, size_bytes, start + 0.15)
    rates.ended(A, start + 0.15)
    assert rates.bytes_per_s(A, start + 0.16) == pytest.approx(size_bytes / 0.15, rel=0.01)
    assert rates.bytes_per_s(A, start + 0.16 + RATE_LAPSE_S) == (known and pytest.approx(known))


def test_path_with_repeatedly_slow_small_reads_is_retried_with_growing_backoff() -> None:
    rates, now = Rates(), 1.0
    rates.began(A, now)
    rates.answered(A, 0, now + 0.001)  # gives the read's round-trip time
    rates.ended(A, now + 0.001)
    for waits_s in (1, 2, 4, 8, 16, RATE_STALE_S):
        rates.began(A, now)
        now += 2.0
        rates.answered(A, 100_000, now)
        rates.ended(A, now)
        assert rates.bytes_per_s(A, now + waits_s - 0.01) is not None
        now += waits_s
        assert rates.bytes_per_s(A, now) is None


def test_slow_path_with_small_chunks_gets_an_accurate_estimate_from_the_first_chunk() -> None:
    rates, size_bytes = Rates(), 16 << 10
    rates.began(A, 1.0)
    for chunk in range(1, 131):
        rates.answered(A, size_bytes, now := 1.0 + chunk * size_bytes / 1e5)
        assert rates.bytes_per_s(A, now) == pytest.approx(1e5)
    rates.ended(A, now)
    assert rates.bytes_per_s(A, now + 20) == pytest.approx(1e5)


@pytest.mark.parametrize(
    ("samples", "later"),
    [([1e7], None), ([1e7, 2e8], 2e8), ([2e8, 2e8, 5e6], 2e8), ([1e7, 1e7], 1e7), ([2e8, *[1e7] * 20], 1e7)],
    ids=["alone", "a connection's set-up", "a stall", "confirmed", "a path that became slow"],
)
def test_unconfirmed_low_bandwidth_estimate_expires_quickly(samples, later) -> None:
    rates, now = Rates(), 1.0
    rates.began(A, now)
    for bytes_per_s in samples:
        rates.answered(A, MIB, now := now + MIB / bytes_per_s)
    rates.ended(A, now)
    assert rates.bytes_per_s(A, now) < 2e7
    assert rates.bytes_per_s(A, now + RATE_LAPSE_S + 0.1) == (later and pytest.approx(later, rel=0.01))


def test_read_that_times_out_without_data_marks_the_peer_as_slow() -> None:
    """A read without data for 0.5 s shows that the peer sends less than one chunk in that time."""
    rates = Rates()
    rates.began(A, 1.0)
    rates.ended(A, 1.5, late_bytes=MIB)
    assert rates.bytes_per_s(A, 1.5) == pytest.approx(2 * MIB)


def test_one_timed_out_read_overrides_many_fast_bandwidth_samples() -> None:
    rates = Rates()
    end = read(rates, 1e9, start=1.0, chunks=100)
    rates.began(A, end)
    rates.ended(A, end + 1.0, late_bytes=MIB)
    rate = rates.bytes_per_s(A, end + 1.0)
    assert rate is not None
    assert rate < 4 * MIB


def test_timed_out_peer_is_retried_with_backoff() -> None:
    """A timeout is usually a short pause of the peer, so its earlier bandwidth estimate stays valid."""
    rates = Rates()
    end = read(rates, 1e9, start=1.0)
    waits_s = RATE_LAPSE_S
    for _ in range(3):
        rates.began(A, end)
        rates.began(A, end)
        rates.ended(A, end + 1.0, late_bytes=MIB)
        rates.ended(A, end + 1.1, late_bytes=MIB)  # another get times out during the same pause
        assert rates.bytes_per_s(A, end + 0.9 + waits_s) == pytest.approx(MIB, rel=0.01)
        end += 1.0 + waits_s
        assert rates.bytes_per_s(A, end) == pytest.approx(1e9)
        waits_s *= 2
    rates.began(A, end)
    rates.ended(A, end + 1.0, late_bytes=MIB)
    rates.began(A, end + 1.0)
    rates.answered(A, 1000, end + 1.001)
    assert rates.bytes_per_s(A, end + 1.001) == pytest.approx(1e9), "bytes landed: it is back"
    rates.ended(A, end + 1.1, late_bytes=MIB)
    assert rates.bytes_per_s(A, end + 1.1 + RATE_LAPSE_S) == pytest.approx(1e9), "and its next pause is a first one"


def test_stall_does_not_change_the_average_bandwidth() -> None:
    """One of two reads times out after a second without data. Then the peer resumes, and the other read continues."""
    rates = Rates()
    end = read(rates, 1e9, start=1.0)
    rates.began(A, end)
    rates.began(A, end)
    rates.ended(A, end + 1.0, late_bytes=MIB)
    for chunk in range(1, 17):
        rates.answered(A, MIB, end + 1.0 + chunk * MIB / 1e9)
    assert rates.bytes_per_s(A, end + 1.02) == pytest.approx(1e9, rel=0.01)


def test_failed_read_does_not_lower_the_bandwidth_estimate() -> None:
    rates = Rates()
    end = read(rates, 1e9, start=1.0)
    rates.began(A, end)
    rates.ended(A, end + 5.0)
    assert rates.bytes_per_s(A, end + 5.0) == pytest.approx(1e9)


def test_expired_estimate_is_unknown_and_replaced_by_the_next_sample() -> None:
    rates = Rates()
    old = read(rates, 1e9, start=1.0) + RATE_CONFIRMED_S - 0.5
    assert rates.bytes_per_s(A, old) is not None
    assert rates.bytes_per_s(A, old + 1) is None
    rates.began(A, old + 1)
    rates.answered(A, 10 * MIB, old + 1.2)
    rates.ended(A, old + 1.2)
    assert rates.bytes_per_s(A, old + 1.2) == pytest.approx(50 * MIB, rel=0.01)


def test_rtt_is_time_to_first_response_capped_by_the_membership_ping_rtt() -> None:
    rates = Rates()
    rates.began(A, 1.0)
    rates.answered(A, 0, 1.02)
    rates.answered(A, 0, 1.5)
    rates.ended(A, 1.5)
    assert rates.rtt_s(A, None) == pytest.approx(0.02)
    assert rates.rtt_s(A, 0.001) == 0.001
    rates.began(A, 2.0)
    rates.answered(A, 0, 2.01)
    assert rates.rtt_s(A, None) == pytest.approx(0.01)
    rates.began(A, 3.0)
    rates.answered(A, 0, 3.9)
    assert rates.rtt_s(A, None) == pytest.approx(0.01), "it was not alone: the answer may have waited for the other"


def test_bandwidth_estimate_excludes_the_round_trip_time() -> None:
    rates = Rates()
    rates.began(A, 1.0)
    rates.answered(A, 0, 1.1)
    rates.ended(A, 1.1)
    rates.began(A, 2.0)
    rates.answered(A, 10 * MIB, 2.2)
    assert rates.bytes_per_s(A, 2.2) == pytest.approx(100 * MIB)


def test_peer_path_table_is_bounded_with_lru_eviction() -> None:
    rates = Rates()
    end = read(rates, 1e9, start=1.0)
    for number in range(RATE_PATHS_MAX - 1):
        rates.began(PeerPath(str(number), "zmq"), 2.0)
        if number == 5:
            rates.began(A, 2.0)
    assert len(rates.document(2.0)) == RATE_PATHS_MAX
    rates.began(PeerPath("one more", "zmq"), 2.0)
    assert len(rates.document(2.0)) == RATE_PATHS_MAX
    assert rates.bytes_per_s(A, end) is not None
    gone = PeerPath("0", "zmq")
    assert gone.peer not in {row["peer"] for row in rates.document(2.0)}
    rates.answered(gone, MIB, 3.0)
    rates.ended(gone, 3.0)


def test_rates_document_lists_the_measurements_of_each_path() -> None:
    rates = Rates()
    end = read(rates, 1e8, start=1.0)
    rates.began(PeerPath("b", "shm"), end)
    rows = rates.document(end + 2)
    assert [(row["peer"], row["backend"], row["reads"]) for row in rows] == [("a", "zmq", 0), ("b", "shm", 1)]
    assert rows[0]["bytes_per_s"] == pytest.approx(1e8)
    assert rows[0]["bytes"] == 16 * MIB
    assert rows[0]["age_s"] == pytest.approx(2.0)
    assert (rows[1]["bytes_per_s"], rows[1]["age_s"], rows[1]["rtt_s"]) == (None, None, None)


def test_reads_cancelled_together_count_as_one_timeout() -> None:
    """A plan cancels all its reads microseconds apart, so the second cancellation is no new measurement."""
    rates = Rates()
    for _ in range(2):
        rates.began(A, 1.0)
    rates.ended(A, 2.0, late_bytes=MIB)
    rates.ended(A, 2.000005, late_bytes=MIB)
    assert rates.bytes_per_s(A, 2.1) == pytest.approx(MIB)


@pytest.mark.parametrize("last_bytes_per_s", [4e8, 1e7])
def test_outlier_at_the_end_of_a_read_does_not_change_the_rate_that_routers_use(last_bytes_per_s: float) -> None:
    rates = Rates()
    rates.began(A, 1.0)  # a parallel read, whose chunk arrives last
    end = read(rates, 1e8, start=1.0)
    rates.answered(A, MIB, end + MIB / last_bytes_per_s)

    assert rates.bytes_per_s(A, 2 * RATE_STALE_S) == pytest.approx(1e8)


@pytest.mark.parametrize("new_bytes_per_s", [4e8, 1e7])
def test_lasting_change_of_bandwidth_reaches_the_rate_that_routers_use(new_bytes_per_s: float) -> None:
    rates = Rates()
    read(rates, new_bytes_per_s, start=read(rates, 1e8, start=1.0))

    assert rates.bytes_per_s(A, 2 * RATE_STALE_S) == pytest.approx(new_bytes_per_s, rel=0.1)


def test_one_stall_does_not_replace_the_average_on_a_host_that_has_been_up_for_long() -> None:
    rates = Rates()
    end = read(rates, 1e8, start=86_400.0)
    end = read(rates, 5e6, start=end, chunks=1)

    assert rates.bytes_per_s(A, end + 2 * RATE_LAPSE_S) == pytest.approx(1e8)
    assert rates.bytes_per_s(A, end) > 1e7


def test_probe_keeps_the_open_reads_and_the_counters_of_its_path() -> None:
    rates = Rates()
    end = read(rates, 1e8, start=1.0)
    rates.began(A, end)
    rates.confirm(A, 2e8, end + 0.001)

    [row] = rates.document(end + 0.001)
    assert (row["bytes_per_s"], row["reads"], row["bytes"]) == (2e8, 1, 16 * MIB)
