"""``kvmesh nodes``, ``map``, ``locate`` and ``route``, mostly against canned responses."""

import json
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from kvmesh.base.errors import AgentUnavailableError, SettingsError
from kvmesh.cli.cluster import SCORE_TERMS
from kvmesh.cli.flags import options
from kvmesh.cli.output import live
from kvmesh.keys.namespace import Namespace
from tests.mesh.cli.fakes import SPACE, Cli, FakeClusterClient
from tests.support.responses import map_response, member_row, nodes_response

KEY = "ab" * 32
NODE = member_row(
    "inference-node-eu-17.example", role="controller", state="suspect", address="127.0.0.1:41235", chunks=12345,
    bytes=123 << 30, rtt_s=0.00031, head_age_s=0.4, up_s=7300.0,
    meta={"host": "h", "gpus": "8xH100", "cpus": "96", "memory_bytes": str(2048 << 30)},
)  # fmt: skip
PLAIN = {**NODE, "name": "n2", "rtt_s": None, "head_age_s": None, "up_s": None, "meta": {"cpus": "many"}}
NODES = nodes_response(NODE, PLAIN)
MAP = map_response(
    complete=False,
    entries=12345,
    namespaces=[
        {"id": "0" * 32, "name": "SmolLM2-135M (rank 0)", "model": "SmolLM2-135M", "dtype": "bfloat16",
         "layout": "torch", "shard": [0, 2], "chunks": 12345, "bytes": 1 << 30},
        {"id": "1" * 32, "name": "unknown", "model": "", "chunks": 1, "bytes": 1},
    ],
    nodes=[
        {"name": "n1", "chunks": 12345, "bytes": 1 << 30, "tiers": {"ram": 12345}},
        {"name": "n2", "chunks": 3, "bytes": 1, "tiers": {"disk": 3}},
    ],
)  # fmt: skip
FOUND = {"chunks": 6, "holders": [{"node": "n1", "run_chunks": 5, "tier": "ram"}]}


def test_nodes_warns_of_duplicate_names(cli: Cli):
    conflict = {"name": "n2", "address": "127.0.0.1:1", "other_address": "127.0.0.1:2"}
    cli.answer(FakeClusterClient({"nodes": {**NODES, "conflicts": [conflict]}}))
    ran = cli("nodes")
    assert ran.code == 0
    assert "n2" in ran.out
    assert "duplicate node name n2: at 127.0.0.1:1 and at 127.0.0.1:2" in ran.err


@pytest.mark.parametrize(
    ("command", "document"), [(["nodes"], NODES), (["map"], MAP), (["locate", "--key", KEY], FOUND)]
)
def test_json_flag_prints_response_unchanged(cli: Cli, command: list[str], document: dict[str, Any]):
    client = FakeClusterClient({command[0]: document})
    cli.answer(client)
    ran = cli(*command, "--json")
    printed = json.loads(ran.out)
    if command == ["nodes"]:
        assert [problem["cause"] for problem in printed.pop("problems")] == ["node_failed"]
    assert (ran.code, printed, ran.err) == (0, document, "")
    assert client.asked[-1] == "closed"


def test_nodes_table_fits_120_columns(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": NODES}))
    ran = cli("nodes", env={"COLUMNS": "120"})
    assert ran.code == 0
    for text in ("127.0.0.1:41235", "suspect", "12,345", "123.0 GiB", "0.4s", "0.31 ms"):
        assert text in ran.out
    assert max(map(len, ran.out.splitlines())) <= 120


def test_nodes_table_fits_80_columns(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": NODES}))
    out = cli("nodes", env={"COLUMNS": "80"}).out
    assert max(map(len, out.splitlines())) <= 80
    for text in ("inference-node-eu-17 ", "controller", "suspect", "127.0.0.1:41235", "12,345", "123.0 GiB"):
        assert text in out.splitlines()[1]
    assert not {"host", "up", "changed"} & set(out.splitlines()[0].split())


def test_80_column_nodes_table_includes_last_change_time_if_names_are_short(cli: Cli):
    serf = {**PLAIN, "name": "s1", "role": "serf", "epoch": 0, "meta": {"dc": "x"}}
    cli.answer(FakeClusterClient({"nodes": nodes_response({**NODE, "name": "n1"}, serf)}))
    header, first, second = cli("nodes", env={"COLUMNS": "80"}).out.splitlines()
    assert header.split() == ["name", "role", "state", "address", "chunks", "bytes", "changed", "rtt"]
    assert first.split()[-3:] == ["0.4s", "0.31", "ms"]
    assert second.split()[:2] == ["s1", "serf"]
    assert second.split()[-2:] == ["-", "-"]


def test_piped_nodes_table_has_all_columns_and_one_line_per_node(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": NODES}))
    header, first, second = cli("nodes").out.splitlines()
    titles = ["name", "role", "state", "address", "up", "chunks", "bytes", "changed", "rtt", "host"]
    assert header.split() == titles
    assert first.startswith("inference-node-eu-17.example")
    assert first.endswith("8xH100, 96 cpus, 2.0 TiB")
    assert second.split()[-3:] == ["-", "-", "-"]


def test_node_rows_are_sorted_regardless_of_member_order(cli: Cli):
    own, others = {**PLAIN, "name": "z"}, [{**PLAIN, "name": name} for name in ("c", "a", "b")]
    cli.answer(FakeClusterClient({"nodes": nodes_response(own, *others)}))
    assert [line.split()[0] for line in cli("nodes").out.splitlines()[1:]] == ["z", "a", "b", "c"]
    assert [node["name"] for node in json.loads(cli("nodes", "--json").out)["nodes"]] == ["z", "a", "b", "c"]


def test_nodes_exits_1_without_nodes(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": nodes_response()}))
    assert cli("nodes").code == 1


def test_map_summary_fits_terminal_width(cli: Cli):
    cli.answer(FakeClusterClient({"map": MAP}))
    for columns in (80, 120):
        out = cli("map", env={"COLUMNS": str(columns)}).out
        assert max(map(len, out.splitlines())) <= columns
        assert out.startswith("12,345 chunks on 2 nodes; the index is not complete yet")
        for text in ("0" * 12, "SmolLM2-135M", "disk", "ram", "1.0 GiB"):
            assert text in out
    assert "0/2" in out


@pytest.mark.parametrize("command", ["nodes", "map", "top"])
@pytest.mark.parametrize("join", [(), ("a",), ("b",)], ids=["alone", "the seed", "its seed is down"])
def test_commands_print_join_hint_until_the_node_has_reached_a_seed(agents, cli: Cli, command, join):
    agent = agents.start("a", join=join)

    def printed():
        ran = cli(command, f"--agent={agent.settings.socket}")
        assert ran.code == 0
        return ran.out + ran.err

    assert ("--join" in printed()) == (join == ("b",))
    agents.start("b", join=("a",))
    agents.wait_alive(agent, "b")
    assert "--join" not in printed()


@pytest.mark.parametrize("command", ["locate", "route", "explain"])
def test_prompt_query_error_mentions_that_the_node_has_not_joined(agents, cli: Cli, command):
    ran = cli(command, "--text=hello", f"--agent={agents.start('a', join=('b',)).settings.socket}")
    assert (ran.code, "has not reached a peer at --join" in ran.err) == (2, True)


@pytest.mark.parametrize("gap", ["", "this node has lost all of its peers: check them"])
def test_map_does_not_report_complete_index_while_the_view_has_a_gap(cli: Cli, gap):
    cli.answer(FakeClusterClient({"nodes": NODES | {"view_gap": gap}, "map": MAP | {"complete": True}}))
    ran = cli("map")
    assert ("lost all of its peers" in ran.err, "is complete" in ran.out) == (bool(gap), not gap)


def test_map_succeeds_on_empty_index(cli: Cli):
    cli.answer(FakeClusterClient({"map": map_response()}))
    ran = cli("map")
    assert (ran.code, ran.out) == (0, "0 chunks on 0 nodes; the index is complete\n")


def test_locate_prints_holders(cli: Cli, tmp_path: Path):
    client = FakeClusterClient({"locate": FOUND})
    cli.answer(client)
    (tmp_path / "s.json").write_text(json.dumps(SPACE))
    (tmp_path / "t.json").write_text(json.dumps(list(range(48))))
    ran = cli("locate", "--tokens", tmp_path / "t.json", "--space", tmp_path / "s.json")
    assert (ran.code, ran.out.splitlines()[1].split()) == (0, ["n1", "5", "6", "ram"])
    assert len(client.asked[1]) == 6


def test_locate_reports_uncached_prompt(cli: Cli):
    cli.answer(FakeClusterClient({"locate": {"chunks": 2, "holders": []}}))
    ran = cli("locate", "--key", KEY, "--key", KEY)
    assert (ran.code, ran.out) == (1, "")
    assert ran.err == "kvmesh: no node is known to hold the first of the prompt's 2 chunks\n"


def test_route_prints_costs_and_chosen_node(cli: Cli, tmp_path: Path):
    parts = {"queue_s": 0.0, "fetch_s": 0.0012, "prefill_s": 1.5, "total_s": 1.5012}
    parts["score"] = dict.fromkeys(SCORE_TERMS, 0.0)
    rows = [
        {"node": "inference-node-eu-17.example", **parts, "assumed": ["queue"]},
        {"node": "b", **parts, "assumed": []},
    ]
    client = FakeClusterClient({"route": {"node": "b", "reason": "it begins soonest", "candidates": rows}})
    cli.answer(client)
    (tmp_path / "s.json").write_text(json.dumps(SPACE))
    (tmp_path / "t.json").write_text(json.dumps(list(range(50))))
    prompt = ["--tokens", tmp_path / "t.json", "--space", tmp_path / "s.json"]
    for columns in (80, 120):
        ran = cli("route", *prompt, env={"COLUMNS": str(columns)})
        lines = ran.out.splitlines()
        assert max(map(len, lines)) <= columns
        assert lines[0].split() == ["node", "queue", "fetch", "prefill", "total"]
        assert "~0.00 ms" in lines[1]
        assert lines[-1] == "b: it begins soonest"
    assert len(client.asked[1][1]) == 6
    assert client.asked[1][2] == {"tokens": 50, "nodes": [], "will_send": False}
    assert json.loads(cli("route", *prompt, "--json").out)["node"] == "b"
    assert "--model is ignored" in cli("route", *prompt, "--model", "x").err


def test_route_uses_namespace_that_engine_reports(cli: Cli, tmp_path: Path):
    (tmp_path / "t.json").write_text(json.dumps(list(range(50))))
    space = Namespace(**SPACE)
    documents = {"route": {"node": None, "reason": "no agent answers", "candidates": []}}
    client = FakeClusterClient({**documents, "models": {"chat": space}})
    cli.answer(client)
    cli("route", "--tokens", tmp_path / "t.json")
    assert client.asked[1][0] == space
    wrong = cli("route", "--tokens", tmp_path / "t.json", "--model", "x")
    assert "the engines there serve 'chat'" in wrong.err
    cli.answer(FakeClusterClient({**documents, "models": {}}))
    assert (
        "no engine on the node reports its namespace, as vLLM and SGLang do: pass --space SPACE.json"
        in cli("route", "--tokens", tmp_path / "t.json").err
    )


def test_route_exits_1_without_candidate(cli: Cli, tmp_path: Path):
    cli.answer(FakeClusterClient({"route": {"node": None, "reason": "no agent answers", "candidates": []}}))
    (tmp_path / "s.json").write_text(json.dumps(SPACE))
    (tmp_path / "t.json").write_text("[1]")
    ran = cli("route", "--tokens", tmp_path / "t.json", "--space", tmp_path / "s.json")
    assert (ran.code, ran.out, ran.err) == (1, "", "kvmesh: no agent answers\n")
    assert "pass a prompt" in cli("route").err
    (tmp_path / "t.json").write_text("[]")
    assert "has no tokens" in cli("route", "--tokens", tmp_path / "t.json", "--space", tmp_path / "s.json").err


def test_flags_select_agent_or_controller(cli: Cli):
    client = FakeClusterClient({"nodes": NODES})
    cli.answer(client)
    cli("nodes", "--agent", "/a.sock")
    cli("nodes", "--controller", "c1:7950")
    assert [asked for asked in client.asked if asked != "closed"] == [(Path("/a.sock"), None), (None, "c1:7950")]


def test_cluster_client_rejects_conflicting_or_invalid_target():
    with pytest.raises(SettingsError, match="exclude each other"):
        options.open_cluster_client(Path("/a.sock"), "c1:7950")
    with pytest.raises(SettingsError, match="--controller '7950' is not an address"):
        options.open_cluster_client(None, "7950")


def test_nodes_watch_keeps_refreshing_across_an_agent_restart(cli: Cli, monkeypatch: pytest.MonkeyPatch):
    conflict = {"name": "n3", "address": "127.0.0.1:1", "other_address": "127.0.0.1:2"}
    last = nodes_response({**PLAIN, "name": "n3"}, conflicts=[conflict])
    answers = [NODES, AgentUnavailableError("it is gone"), last]
    client = FakeClusterClient({"nodes": answers[0]})
    cli.answer(client)
    screen = Console(force_terminal=True, width=120, record=True, color_system=None)
    monkeypatch.setattr(live, "console", lambda: screen)

    def next_second(seconds: float) -> None:
        del answers[0]
        if not answers:
            raise KeyboardInterrupt
        client.documents = {"nodes": answers[0]}

    monkeypatch.setattr(live, "_pause", next_second)
    ran = cli("nodes", "--watch")
    assert (ran.code, ran.err) == (0, "")
    shown = screen.export_text()
    assert "inference-node" in shown
    assert "it is gone" in shown
    assert "n3" in shown
    assert "duplicate node name n3: at 127.0.0.1:1 and at 127.0.0.1:2" in shown


def test_nodes_watch_requires_a_terminal_and_rejects_json_flag(cli: Cli):
    cli.answer(FakeClusterClient({"nodes": NODES}))
    assert "needs a terminal" in cli("nodes", "--watch").err
    assert "mutually exclusive" in cli("nodes", "--watch", "--json").err
