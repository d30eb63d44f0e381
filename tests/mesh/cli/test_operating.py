"""Features for operators: logs, `--http-loopback`, the totals in `top`, `explain --request`, and file system checks."""

import json
import logging
import urllib.request

import pytest

import kvmesh
from kvmesh.cli.doctor.disks import check_file_system
from kvmesh.cli.entry import main
from kvmesh.cli.output.logs import JsonFormatter, TextFormatter
from kvmesh.cli.output.top_tables import By, view_table
from kvmesh.keys.prompts import prompt_chain
from tests.support.chunks import SPACE
from tests.support.cluster import Cluster
from tests.support.engine import StubEngine, tokens_of
from tests.support.waiting import wait_until


@pytest.mark.cluster
@pytest.mark.slow  # starts a process
def test_agent_json_log_reports_disk_engine_and_shutdown(tmp_path):
    with Cluster(tmp_path) as cluster:
        flags = ["--log-format", "json", "--log-level", "info", "--disk", f"{tmp_path}:8MiB"]
        agent = cluster.agent("a", flags=flags)
        assert cluster.command("nodes", "--socket", str(agent.socket)).returncode == 0
        with kvmesh.connect(agent.socket) as mesh:
            mesh.tell_load(0)
            mesh.put(SPACE, {SPACE.chain([1] * SPACE.chunk_tokens)[0]: lambda view: None})
        wait_until(lambda: "disconnected" in agent.log and "is open" in agent.log, 10, "it has noticed")
        agent.stop()
        lines = [json.loads(line) for line in agent.log.splitlines()]
    assert {(line["process"], line["level"]) for line in lines} == {("a", "info")}
    text = "\n".join(line["message"] for line in lines)
    said = ("is open, with 0 chunks", "has connected", "has disconnected", "a is stopping", "to its disks", "stopped")
    assert [text.count(part) for part in said] == [1] * len(said)


def test_log_formatters_prevent_log_injection_through_names():
    record = logging.LogRecord("kvmesh", logging.INFO, "", 0, "%s joined", ("x\x1b[2J\n2026 ERROR",), None)
    record.fields = {"status": 200}
    assert TextFormatter().format(record).endswith("x\N{REPLACEMENT CHARACTER}[2J\n    2026 ERROR joined")
    line = JsonFormatter("a").format(record)
    assert (line.isprintable(), json.loads(line)["status"]) == (True, 200)


@pytest.mark.cluster
@pytest.mark.slow  # starts a process
def test_http_loopback_flag_serves_on_localhost_despite_other_bind_address(tmp_path):
    with Cluster(tmp_path) as cluster:
        flags = ["--bind", "127.0.0.2", "--http-port", "0", "--http-loopback"]
        url = f"http://127.0.0.1:{cluster.controller('c', flags=flags).ready['http_address'].rpartition(':')[2]}"
        with urllib.request.urlopen(f"{url}/api/v1/nodes") as answer:
            assert json.load(answer)["nodes"][0]["address"].startswith("127.0.0.2:")


def test_top_table_ends_with_a_totals_row():
    def node(name, tokens):
        counts = dict.fromkeys(("requests", "local_chunks", "fetched_chunks", "saved_prefill_s"), 2)
        sizes = {"bytes_in": 1024, "bytes_out": 0, "held_bytes": 256, "memory_bytes": 1024}
        return {
            "name": name,
            "answers": True,
            "cache_node": False,
            "missed_chunks": {"absent": 1},
            "prompt_tokens": tokens,
            **counts,
            **sizes,
        }

    nodes = [
        node("a", {"peer": 300}),
        node("b", {"computed": 100}),
        {"name": "c", "answers": False, "cache_node": False},
    ]
    total = ["total", "75.0%", "8", "absent:2", "2.0 KiB", "0 B", "25% of 2.0 KiB", "4.0s"]
    assert view_table(By.NODE, {"nodes": nodes})[1][-1] == total
    assert view_table(By.NODE, {"nodes": nodes}, {"a": nodes[0] | {"bytes_in": 0}}, 2.0)[1][-1][4] == "512 B/s"
    assert view_table(By.SOURCE, {"nodes": nodes})[1][-1]["prompt_tokens"] == {"peer": 300, "computed": 100}


def test_explain_tokenizes_chat_request_via_engine_and_shows_chunk_labels(agents, tmp_path, capsys):
    engine = agents.run(StubEngine().__aenter__())
    agents.start("a", engines=(engine.url,))
    mesh = agents.mesh("a")
    mesh.tell_load(0, serves={"m": SPACE})
    request = {"model": "m", "cache_salt": "s", "messages": [{"role": "user", "content": "x" * 2 * SPACE.chunk_tokens}]}
    space, chain = prompt_chain(SPACE, tokens_of(request), "s")
    mesh.put(space, dict.fromkeys(chain, lambda view: None), label="handbook")
    mesh.report_request(space, [chain], prompt_tokens=999)
    (path := tmp_path / "request.json").write_text(json.dumps(request, indent=2), encoding="utf-16")

    def explain(*flags):
        return main(["explain", "--socket", str(mesh.socket), *flags]), "".join(capsys.readouterr())

    code, text = explain("--request", str(path), "--json")
    assert (code, json.loads(text)["found"]) == (0, len(chain))
    assert "label: handbook" in explain("--request", str(path))[1]
    assert "handbook" in explain("--last", "1")[1]
    assert json.loads(explain("--text", "y" * SPACE.chunk_tokens, "--json")[1])["chunks"] == 1
    agents.run(engine.stop())
    code, text = explain("--request", str(path))
    assert (code, "only an engine can tokenize a chat" in text) == (2, True)


@pytest.mark.parametrize(("path", "said"), [("/tank/my disk/kv", "ZFS"), ("/tank/fast/kv", None), ("/home", "NFS")])
def test_doctor_flags_disk_cache_paths_on_zfs_or_nfs(tmp_path, path, said):
    lines = ("a / ext4 rw", r"b /tank/my\040disk zfs rw", "c /tank btrfs rw", "d /tank/fast xfs rw", "e /home nfs4 rw")
    (mounts := tmp_path / "mounts").write_text("\n".join(lines))
    found = check_file_system(path, mounts)
    assert found is None if said is None else said in found.what


@pytest.mark.parametrize("kind", ["tmpfs", "ramfs"])
def test_doctor_warns_of_a_disk_in_memory(tmp_path, kind):
    (mounts := tmp_path / "mounts").write_text(f"a / ext4 rw\nb /scratch {kind} rw\nc /scratch/nvme xfs rw")

    found = check_file_system("/scratch/kv", mounts)

    assert (found.status, f"is on {kind}" in found.what) == ("warning", True)
    assert check_file_system("/scratch/nvme/kv", mounts) is None
