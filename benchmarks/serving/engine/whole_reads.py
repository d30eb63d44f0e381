"""Runs ``lmcache`` with peer reads that end when all their chunks have arrived: ``python whole_reads.py ARG…``.

LMCache 0.5.7 submits a read to Mooncake's transfer engine as one batch, and polls it with a call that reports only the
batch's first chunk. The engine would then load chunks that have not arrived, and a fetch would take no time. Here each
chunk is a batch of its own.
"""

from __future__ import annotations

import importlib
import runpy
from collections import deque
from typing import Any, NamedTuple

CHANNELS = "lmcache.v1.distributed.transfer_channel"


class _Read(NamedTuple):
    pending_batches: deque[int]
    succeeded: list[bool]


def wait_for_all_chunks() -> None:
    """Patch LMCache's client of Mooncake's transfer engine."""
    client_class = importlib.import_module(f"{CHANNELS}.impl.mooncake_te_impl").MooncakeTeTransferChannelClient
    result_class = importlib.import_module(f"{CHANNELS}.api").TransferChannelReadResult
    submit = client_class.submit_read
    query = client_class.query_read_status

    def submit_read(client: Any, local: list[Any], remote: list[Any]) -> _Read:
        batches = deque(submit(client, [ours], [theirs]) for ours, theirs in zip(local, remote, strict=True))
        return _Read(batches, [])

    def query_read_status(client: Any, read: _Read) -> Any:
        while read.pending_batches:
            result = query(client, read.pending_batches[0])
            if not result.is_finished():
                return result

            read.pending_batches.popleft()
            read.succeeded.extend(result.succeeded_mask)
        return result_class(finished=True, succeeded_mask=read.succeeded)

    client_class.submit_read = submit_read
    client_class.query_read_status = query_read_status


if __name__ == "__main__":
    wait_for_all_chunks()
    runpy.run_module("lmcache.cli.main", run_name="__main__")
