"""Holder lookup (`survey`): choosing which nodes to read from when a chain is spread over many of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from kvmesh.agent.fetch.rates import PeerPath, Rates
from kvmesh.agent.fetch.survey import PLAN_HOLDERS_MAX, Surveyor
from kvmesh.cost.price import Stretch
from kvmesh.discovery.journal.index import Run

KEYS = [bytes([number]) * 32 for number in range(20)]


class Held:
    """A fake cluster index, with the positions in `KEYS` that each node holds."""

    def __init__(self, places: Mapping[str, Collection[int]], tiers: Mapping[str, str]) -> None:
        self.places = places
        self.tiers = tiers

    def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
        found = []
        for node, places in self.places.items():
            count = 0
            while start + count < len(keys) and start + count in places:
                count += 1
            if count and node not in exclude:
                found.append(Run(node, count, self.tiers.get(node, "ram"), count))
        return found

    def forget(self, node: str, key: bytes) -> bool:
        return False

    def damaged(self, node: str, key: bytes) -> None:
        raise NotImplementedError


def surveyor(
    places: Mapping[str, Collection[int]],
    *,
    tiers: Mapping[str, str] | None = None,
    gone: Collection[str] = (),
    rates: Rates | None = None,
) -> Surveyor:
    return Surveyor(
        Held(places, tiers or {}),
        rates or Rates(),
        lambda _address: "zmq",
        lambda name: None if name in gone else (f"{name}:1", 0.25),
        lambda runs: runs.reverse(),
        "r",
    )


def test_holders_are_ranked_by_consecutive_chunks_held_then_by_tier() -> None:
    found = surveyor(
        {"a": range(5), "b": range(20), "c": range(20), "d": range(20)}, tiers={"b": "disk", "c": "gpu"}
    ).survey(KEYS, 0.0)
    assert [peer.name for peer in found.holders] == ["c", "d", "b", "a"]
    assert found.chunks == 20
    assert found.rtt_s == 0.25


def test_holder_lookup_follows_a_chain_across_several_nodes() -> None:
    places = {"a": range(7), "b": range(5, 12), "c": [0, 1, *range(12, 20)]}
    found = surveyor(places).survey(KEYS, 0.0)
    spans = {peer.name: peer.spans for peer in found.holders}
    assert spans == {"a": [range(7)], "b": [range(7, 12)], "c": [range(2), range(12, 20)]}
    assert found.chunks == 20


def test_holder_lookup_stops_at_a_gap_and_excludes_the_local_node() -> None:
    found = surveyor({"a": range(4), "r": range(20), "b": range(6, 20)}).survey(KEYS, 0.0)
    assert found.chunks == 4
    assert [peer.name for peer in found.holders] == ["a"]
    assert surveyor({"b": range(1, 20)}).survey(KEYS, 0.0).holders == []


def test_holder_lookup_excludes_unreachable_nodes() -> None:
    found = surveyor({"a": range(20), "b": range(3)}, gone=["a"]).survey(KEYS, 0.0)
    assert ([peer.name for peer in found.holders], found.chunks) == (["b"], 3)


def test_per_chunk_bandwidth_counts_only_reachable_holders() -> None:
    places = {"a": range(20), "b": [0, 1, 5], "r": range(20)}
    asked: list[Collection[str]] = []

    class Asked(Held):
        def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
            asked.append(frozenset(exclude))
            return super().runs(keys, start, exclude=exclude)

    found = surveyor(places, gone=["a"])
    found._map = Asked(places, {})
    assert [place for place, rate in enumerate(found.rates(KEYS, 0.0)) if rate != 0] == [0, 1, 5]
    assert set(asked[1:]) == {frozenset("ar")}, (
        "the long run of a node that is gone is walked once, not from each place"
    )


def test_capped_holder_list_keeps_the_holders_that_extend_the_chain_furthest() -> None:
    places: dict[str, Collection[int]] = {f"n{number}": range(10) for number in range(30)}
    places |= {"tail": range(10, 20)}
    found = surveyor(places).survey(KEYS, 0.0)
    assert len(found.holders) == PLAN_HOLDERS_MAX
    assert "tail" in {peer.name for peer in found.holders}
    assert found.chunks == 20


def test_bandwidth_of_a_chunk_range_is_the_sum_over_its_holders() -> None:
    rates = Rates()
    for name in ("a", "b"):
        rates.began(PeerPath(name, "zmq"), 1.0)
        rates.answered(PeerPath(name, "zmq"), 1 << 20, 2.0)
        rates.ended(PeerPath(name, "zmq"), 2.0)
    found = surveyor({"a": range(20), "b": range(5), "c": range(2)}, rates=rates).survey(KEYS, 2.0)
    mib = float(1 << 20)
    assert found.stretches == [Stretch(2, None), Stretch(3, 2 * mib), Stretch(15, mib)]


def test_per_chunk_bandwidth_depends_on_the_storage_tier_of_the_chunk() -> None:
    class Mixed(Held):
        def runs(self, keys: Sequence[bytes], start: int = 0, *, exclude: Collection[str] = ()) -> list[Run]:
            return [Run("a", 20 - start, "disk", 0, max(18 - start, 0))]

    rates, mib = Rates(), 1 << 20
    for path, size_bytes in ((PeerPath("a", "zmq"), 8 * mib), (PeerPath("a", "zmq", "disk"), mib)):
        rates.began(path, 1.0)
        rates.answered(path, size_bytes, 2.0)
        rates.ended(path, 2.0)
    found = surveyor({}, rates=rates)
    found._map = Mixed({}, {})
    assert found.survey(KEYS, 2.0).stretches == [Stretch(18, 8 * mib), Stretch(2, mib)]
    assert found.rates(KEYS, 2.0) == [8 * mib] * 18 + [mib] * 2
