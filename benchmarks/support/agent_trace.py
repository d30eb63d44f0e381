"""Builds the coding-agent trace from the sessions in github.com/callanjfox/kv-cache-tester (WEKA, Apache-2.0).

    python -m benchmarks.support.agent_trace kv-cache-tester/traces coding_agent.jsonl

Half of the recorded sessions are used. Each starts at a random time, and one hour of their interleaved requests is
kept. The source's ids of 64-token blocks are local to a session, so they do not reveal prefixes shared between
sessions. The output assumes that sessions share the first three quarters of their tool definitions. Each of its hash
ids covers 1,024 tokens.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

HOUR_S = 3600
CHUNK_BLOCKS = 16
CHUNK_TOKENS = 1024
LEFT_OUT = {5, 25, 31, 203, 241, 285, 379, 383, 385, 391, 395, 401, 405, 407, 425, 429, 431, 433, 439, 451}
"""The numbers of the source sessions to skip, so that the output matches the trace behind the published results."""


def interleave(folder: Path, half: int = 0) -> list[dict[str, Any]]:
    """Merge the requests of the odd-numbered sessions (even-numbered if `half` is 1), sorted by arrival time."""
    random = Random(half)
    ids = dict[object, int]()
    requests: list[dict[str, Any]] = []
    for path in sorted(folder.glob("trace_*.json")):
        if (number := int(path.stem.removeprefix("trace_"))) % 2 != half and number not in LEFT_OUT:
            requests += _session(path, random.uniform(-HOUR_S / 2, HOUR_S), ids)
    return sorted(requests, key=lambda request: request["timestamp"])


def _session(path: Path, start_s: float, ids: dict[object, int]) -> Iterator[dict[str, Any]]:
    session = json.loads(path.read_bytes())
    shared_chunks = session["tool_tokens"] * 3 // 4 // CHUNK_TOKENS
    for request in session["requests"]:
        blocks = request.get("hash_ids", [])
        if len(blocks) < CHUNK_BLOCKS or not 0 <= start_s + request["t"] < HOUR_S:
            continue

        chain: list[int] = []
        for end in range(CHUNK_BLOCKS, len(blocks) + 1, CHUNK_BLOCKS):
            own = tuple(blocks[end - CHUNK_BLOCKS : end])
            is_shared = len(chain) < shared_chunks and own == tuple(range(end - CHUNK_BLOCKS + 1, end + 1))
            chain.append(ids.setdefault((*chain[-1:], request["model"], is_shared or path.name, own), len(ids)))

        rest = max(request["in"] - len(chain) * CHUNK_TOKENS, 0)
        yield {
            "timestamp": round((start_s + request["t"]) * 1000),
            "input_length": len(chain) * CHUNK_TOKENS + (rest if rest < CHUNK_TOKENS else CHUNK_TOKENS // 2),
            "output_length": request["out"],
            "hash_ids": chain,
        }


def main() -> None:
    """Convert the recorded sessions to one request trace, and write it as JSON Lines."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the source's traces/ directory")
    parser.add_argument("output", type=Path)
    parser.add_argument("--half", type=int, choices=(0, 1), default=0, help="1 takes the other sessions")
    flags = parser.parse_args()

    if not (requests := interleave(flags.folder, flags.half)):
        parser.error(f"{flags.folder} has no trace_NNNN.json with requests")
    flags.output.write_text("".join(json.dumps(request, separators=(",", ":")) + "\n" for request in requests))


if __name__ == "__main__":
    main()
