"""Runs the simulator with a few seeds (``make sim`` runs hundreds), and checks that it can detect a bug."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import settings

from kvmesh.discovery.events import Action, Event
from kvmesh.discovery.gossip.membership import GossipMembership
from kvmesh.discovery.membership import Member, MemberState
from tests.sim.__main__ import LOSSES, main, run_seed
from tests.sim.kinds import gossip_kind
from tests.sim.scenario import Report, Scenario

SEEDS = range(settings.default.max_examples // 25)


@pytest.mark.long  # 90 to 160 virtual seconds of four nodes each
@pytest.mark.parametrize(("membership", "seed"), [(kind, seed) for kind in ("static", "gossip") for seed in SEEDS])
def test_membership_and_cluster_indexes_converge_after_faults(membership: str, seed: int) -> None:
    report = run_seed((seed, 4, LOSSES[seed % len(LOSSES)], membership))
    assert not report.problems, f"replay: {report.replay}"


@pytest.mark.long  # one seed, twice
@pytest.mark.parametrize("membership", ["static", "gossip"])
def test_same_seed_replays_simulation_exactly(membership: str) -> None:
    first, second = (_with_events(Scenario(5, nodes=3, loss=0.1, membership=membership)) for _ in range(2))
    assert first == second
    assert first[0].messages > 0
    assert len(first[1]) > 10


def _with_events(scenario: Scenario) -> tuple[Report, list[str]]:
    """Run `scenario`, and return its report and a timestamped log of all membership events."""
    events: list[str] = []
    scenario.on_notice.append(lambda viewer, event: events.append(f"{scenario.now} {viewer.name} {event}"))
    return scenario.run(), events


class _Gullible(GossipMembership):
    """A broken membership that reports dead members as alive."""

    def member(self, name: str) -> Member | None:
        member = super().member(name)
        return None if member is None else replace(member, state=MemberState.ALIVE)


class _Sleepy(GossipMembership):
    """A broken membership that stops setting timers after a while."""

    def handle(self, event: Event, now: float) -> list[Action]:
        actions = super().handle(event, now)
        return [action for action in actions if now < 1060.0 or "SetTimer" not in repr(action)]


@pytest.mark.long  # several seeds for each broken membership
@pytest.mark.parametrize("broken", [_Gullible, _Sleepy])
def test_simulator_detects_broken_membership(broken: type[GossipMembership]) -> None:
    kind = gossip_kind(membership_class=broken)
    assert any(Scenario(seed, nodes=4, loss=0.0, membership="gossip", kind=kind).run().problems for seed in range(4))


@pytest.mark.long  # runs a whole scenario
def test_sim_command_prints_table_and_succeeds(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1", "--nodes", "3", "--membership", "static", "--processes", "1"]) == 0
    out = capsys.readouterr().out
    assert "all_know_p99_s" in out
    assert "1 seeds in" in out


@pytest.mark.long  # measures a cluster of 30 nodes
def test_sim_command_prints_results_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--figures", "quick", "--only", "knowing 30", "--profile", "lan", "--json", "--processes", "1"])
    figures = json.loads(capsys.readouterr().out)["figures"]
    assert {"name", "profile", "value", "unit", "goal", "met"} == set(figures[0])
    assert any(figure["goal"] is not None for figure in figures)
    assert all(figure["met"] is not False for figure in figures)


def test_scenario_exception_is_reported_with_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: Scenario) -> Report:
        raise ZeroDivisionError("oh")

    monkeypatch.setattr(Scenario, "run", fail)
    report = run_seed((3, 4, 0.1, "gossip"))
    assert report.problems == ["ZeroDivisionError: oh"]
    assert report.replay == "python -m tests.sim --membership gossip --first 3 --seeds 1 --nodes 4 --loss 0.1"
