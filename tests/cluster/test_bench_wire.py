"""``kvmesh bench wire`` run concurrently against two agents, as a user would run it on two hosts."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.views import nodes, wait_alive
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]  # real agent processes


def test_bench_wire_reports_bandwidth_on_both_hosts_and_cleans_up(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        flags = ["--transports", "zmq"]
        a = cluster.agent("a", memory="300MiB", flags=flags)
        b = cluster.agent("b", memory="300MiB", flags=flags, join=[a.gossip_address])
        wait_alive([a, b])

        def measure(agent: str, peer: str, *more: str) -> tuple[int, str, str]:
            socket = str({"a": a, "b": b}[agent].socket)
            ran = cluster.command("bench", "wire", "--peer", peer, "--agent", socket, "--size", "64MiB", *more)
            return ran.returncode, ran.stdout, ran.stderr

        with ThreadPoolExecutor() as threads:
            both = [
                threads.submit(measure, "a", "b", "--json"),
                threads.submit(measure, "b", a.gossip_address.replace("127.0.0.1", "localhost"), "--json"),
            ]
            for (code, output, _), node, peer in zip((future.result() for future in both), "ab", "ba", strict=True):
                found = json.loads(output)
                assert (code, found["node"], found["peer"]) == (0, node, peer)
                assert min(found["gb_per_s_min"], found["processor_s_per_gb"]) > 0
                assert found["limit"] in ("the network", "the processor", "Python's lock", "the number of its threads")
        wait_until(lambda: sum(node["bytes"] for node in nodes(a).values()) <= 2 * 4096, 10, "the chunks are deleted")

        doctor = cluster.command("doctor", "--peer", b.gossip_address, "--agent", str(a.socket), "--json")
        [speed] = [finding["what"] for finding in json.loads(doctor.stdout)["findings"] if finding["name"] == "speed"]
        assert "tokens/s of Llama-3.1-8B" in speed
        for peer in ("127.0.0.9", "127.0.0.9:1"):
            code, _, error = measure("a", peer)
            assert (code, f"--peer {peer} matches no agent; this agent knows b (127." in error) == (2, True)
        code, _, error = measure("a", "b", "--wait", "1")
        assert (code, "run the same command there" in error) == (2, True)
