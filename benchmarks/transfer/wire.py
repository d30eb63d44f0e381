"""Fetching chunks from peers: ``python -m benchmarks.transfer.wire [--json] [--rounds N] [--only SECTION]…``.

Measures transfer throughput and memory overhead, with baselines from the same run; benchmarks/README.md
explains the results. Everything runs on one machine: agents are processes, and the network is loopback.
"""

from __future__ import annotations

from benchmarks.support.figures import Section, main
from benchmarks.transfer import wire_bulk, wire_cost, wire_encrypted, wire_many

TITLE = "wire: fetching chunks from peers, on loopback"
SECTIONS: dict[str, Section] = {
    "sealed": wire_encrypted.bulk,
    "tcp": wire_bulk.tcp,
    "shm": wire_bulk.shm,
    "strangers": wire_encrypted.with_unauthenticated_peers,
    "two-holders": wire_many.two_holders,
    "readers": wire_many.readers,
    "readers-together": wire_many.readers_together,
    "memory": wire_cost.memory,
}

if __name__ == "__main__":
    main(SECTIONS, TITLE)
