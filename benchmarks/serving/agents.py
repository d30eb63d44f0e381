"""The workload ``agents``: five minutes of a coding agent's trace, in its own timing, scaled down by
`testbed.Scale`."""

from __future__ import annotations

import asyncio
import functools
import gzip
import json
import re
import time
from pathlib import Path
from random import Random

import msgspec

from benchmarks.serving.proxy import Proxy
from benchmarks.serving.testbed import Scale
from kvmesh.replay.replay import TracedRequest

ID_TOKENS = 1024
PROMPT_TOKENS_MAX = 190_000
"""Sessions with a longer prompt are left out."""
OUTPUT_TOKENS_MAX = 1024
COMMON_IDS_MAX = 12
"""Different sessions share their tool definitions."""
WINDOW_MS = 300_000
WARM_UP_CONCURRENCY = 8


@functools.cache
def read_sessions(path: Path) -> list[list[TracedRequest]]:
    """The sessions of a plain or gzip trace. Raises `ValueError` if it is none."""
    try:
        data = path.read_bytes()
        rows = msgspec.json.Decoder(TracedRequest).decode_lines(gzip.decompress(data) if data[:1] == b"\x1f" else data)
    except (OSError, EOFError, msgspec.DecodeError) as error:
        raise ValueError(f"{path} is not a trace in Mooncake's format: {error}") from None
    if not rows:
        raise ValueError(f"{path} has no requests")
    sessions: list[list[TracedRequest]] = []
    session_of: dict[int, list[TracedRequest]] = {}
    for row in rows:
        ids = row.hash_ids
        known = next((index for index, one in enumerate(ids) if one not in session_of), len(ids))
        if known > max(COMMON_IDS_MAX, len(ids) / 2):
            session = session_of[ids[known - 1]]
        else:
            sessions.append(session := [])
        session.append(row)
        session_of.update(dict.fromkeys(ids, session))
    return sessions


class AgentReplay:
    """The seed selects the window, and draws sessions until they have `requests` requests in it."""

    def __init__(self, trace: Path, model: Path, scale: Scale, seed: int, requests: int) -> None:
        vocabulary = json.loads((model / "tokenizer.json").read_bytes())["model"]["vocab"]
        self._words = [f" {word[1:]}" for word in vocabulary if re.fullmatch("\u0120[a-z]{3,5}", word)]  # a token each
        self._scale, self._start_ms = scale, 1000 * (600 + 700 * (seed - 1) % 2400)
        self.sessions: list[list[TracedRequest]] = []
        self.earlier: dict[int, TracedRequest] = {}
        """By session: its last request before the window."""
        Random(seed).shuffle(drawn := [*read_sessions(trace)])
        for session in drawn:
            rows = [row for row in session if 0 <= row.timestamp - self._start_ms < WINDOW_MS]
            before = [row for row in session if row.timestamp < self._start_ms][-1:]
            fits = all(row.input_length <= PROMPT_TOKENS_MAX for row in before + rows)
            if rows and fits and sum(map(len, self.sessions)) < requests:
                self.earlier |= {len(self.sessions): row for row in before}
                self.sessions.append(rows)

    async def warm_up(self, proxy: Proxy) -> None:
        """Send each session's last request before the window."""
        queue = iter(sorted(self.earlier.items(), key=lambda one: one[1].timestamp))

        async def send() -> None:
            for session, row in queue:
                await proxy.send(session, *self._request(msgspec.structs.replace(row, output_length=16)))

        async with proxy.serving():
            await asyncio.gather(*(send() for _ in range(WARM_UP_CONCURRENCY)))

    async def run(self, proxy: Proxy, speed: float) -> None:
        """Send each request at its time, but not before its session's previous response has ended."""
        made = [[(row.timestamp - self._start_ms, self._request(row)) for row in rows] for rows in self.sessions]
        zero_s = time.monotonic()

        async def send(session: int) -> None:
            for at_ms, request in made[session]:
                await asyncio.sleep(zero_s + at_ms / 1000 / self._scale.seconds / speed - time.monotonic())
                await proxy.send(session, *request)

        async with proxy.serving():
            await asyncio.gather(*map(send, range(len(made))))

    def _request(self, row: TracedRequest) -> tuple[bytes, list[int]]:
        """The body, and a number for each token of the prompt."""
        scale, every = self._scale, range(len(self._words))
        words = [word for one in row.hash_ids for word in Random(one).choices(every, k=ID_TOKENS // scale.tokens)]
        del words[max(1, row.input_length // scale.tokens) :]
        body = {
            "model": "m", "prompt": "".join(self._words[word] for word in words), "ignore_eos": True, "temperature": 0,
            "max_tokens": max(2, round(min(row.output_length, OUTPUT_TOKENS_MAX) / scale.steps)),
            "stream": True, "stream_options": {"include_usage": True},
        }  # fmt: skip
        return json.dumps(body).encode(), words
