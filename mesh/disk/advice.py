"""Tells when ``--disk-write asked`` costs hits that an idle disk could have saved, and what ``all`` would write.

Sans-IO: the time comes in as `now` (monotonic seconds).
"""

from __future__ import annotations

import math
from typing import Final

from kvmesh.protocol.responses.agent_stats import IdleDisks

DAY_S: Final = 86_400
FADE_S: Final = 3600.0
"""The counts decay with this time constant, so that the advice ends with its cause."""
MEASURED_S_MIN: Final = 60.0
"""A write rate is not extrapolated from less time than this."""
EVICTED_CHUNKS_MIN: Final = 16
EVICTED_SHARE_MIN: Final = 0.05
"""Evictions must cause at least this share of all misses."""
FREE_SHARE_MIN: Final = 0.25


class AdmissionAdvice:
    """The recent stores and misses of a node whose disks take only chunks that were requested twice."""

    def __init__(self, now: float) -> None:
        self._began_s = now
        self._faded_at = now
        self._missed_chunks = 0.0
        self._stored_bytes = 0.0
        self._evicted_chunks = 0.0

    def stored(self, size_bytes: int) -> None:
        """Count a chunk that ``--disk-write all`` would write."""
        self._stored_bytes += size_bytes

    def missed(self, chunks: int, is_evicted: bool) -> None:
        """Count chunks that a request has missed, because they were evicted or for another reason."""
        self._missed_chunks += chunks
        if is_evicted:
            self._evicted_chunks += chunks

    def fade(self, now: float) -> None:
        """Let the counts decay. Call it every few seconds."""
        share = math.exp((self._faded_at - now) / FADE_S)
        self._faded_at = now
        self._missed_chunks *= share
        self._stored_bytes *= share
        self._evicted_chunks *= share

    def document(self, size_bytes: int, free_bytes: int) -> IdleDisks | None:
        """The evidence for ``--disk-write all`` on disks of `size_bytes`; None if it would not help."""
        has_room = free_bytes > FREE_SHARE_MIN * size_bytes
        if not has_room or self._evicted_chunks < max(EVICTED_CHUNKS_MIN, EVICTED_SHARE_MIN * self._missed_chunks):
            return None

        measured_s = -FADE_S * math.expm1((self._began_s - self._faded_at) / FADE_S)
        bytes_a_day = DAY_S * self._stored_bytes / max(measured_s, MEASURED_S_MIN)
        return {
            "missed_chunks": round(self._evicted_chunks),
            "free_share": round(free_bytes / size_bytes, 3),
            "bytes_a_day": round(bytes_a_day),
            "writes_a_day": round(bytes_a_day / size_bytes, 3),
        }
