"""Collects what ``--trace`` records of one request, for the proxy and the endpoint picker alike.

A request's line is written once its response has ended and the router has queried its chunk keys, in either order. If
the engine reports no keys, the hashes of the text stand in for them. Runs on the event loop.
"""

from __future__ import annotations

import functools
import re
import time
from collections.abc import Callable
from typing import Final

import msgspec

from kvmesh.base.errors import NamespaceError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.keys.namespace_set import NamespaceSet
from kvmesh.node.scoring.account import SentRequest
from kvmesh.node.scoring.history import KnownPrompt
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.prompt import InferenceRequest, description_of, space_for
from kvmesh.prompts.content import CHARS_PER_TOKEN
from kvmesh.prompts.trace_format import CHECKPOINT_SHARE, VERSION, TraceLine, ids_of_keys, ids_of_text
from kvmesh.router.engines.engine import Attempt, Engine
from kvmesh.transport.limits import CHAIN_CHUNKS_MAX

RESPONSE_END_BYTES: Final = 2048
"""How much of a response's end is searched for its ``usage``."""
_OUTPUT_TOKENS: Final = re.compile(rb'"(?:completion|output)_tokens": ?(\d{1,7})')


class TraceEntry:
    """One request that is sent to `engine`. It holds no prompt. If the engine does not accept it, nothing is written.

    `secret` returns the key of the ids, and `write` takes the finished line.
    """

    def __init__(
        self,
        secret: Callable[[], bytes],
        write: Callable[[bytes], None],
        request: InferenceRequest,
        engine: Engine,
        load: NodeLoad,
    ) -> None:
        self._secret = secret
        self._write = write
        self._hashes = None if request.history is None else request.history.hashes
        self._is_stream = request.is_stream
        self._events = 0
        self._response_end = b""
        self._has_prompt = False
        self._has_ended = False

        description = description_of(request.model, load.serves)
        space = space_for(request, description)
        key_tokens = CHUNK_TOKENS_DEFAULT if space is None else space.chunk_tokens
        self._space_id = b"" if space is None else space.id_bytes
        self._keys_per_id = max(CHUNK_TOKENS_DEFAULT // key_tokens, 1)  # small pages would only inflate the file

        self._line = TraceLine(
            kvmesh_trace=VERSION,
            timestamp=time.time_ns() // 1_000_000,
            model=_base_model(engine, load),
            input_length=max(len(request.tokens or ()) + request.more_tokens + request.batch_tokens, 1),
            output_length=0,
            chunk_tokens=key_tokens * self._keys_per_id,
            kv_bytes_per_token=stored_bytes_per_token(description, load.sets),
            estimated=request.tokens is None,
            hash_ids=[],
        )

    def feed(self, data: bytes) -> None:
        """Read the next bytes of the response."""
        self._events += data.count(b"data: {")
        self._response_end = (self._response_end + data[-RESPONSE_END_BYTES:])[-RESPONSE_END_BYTES:]

    def end(self) -> None:
        """Record the end of the response. In a stream without ``usage``, each event counts as a token."""
        counts = _OUTPUT_TOKENS.findall(self._response_end)
        if counts:
            self._line.output_length = int(counts[-1])
        elif self._is_stream:
            self._line.output_length = self._events

        self._has_ended = True
        self._write_if_complete()

    def set_prompt(self, known: KnownPrompt | None) -> None:
        """Record that the engine has accepted the request, and what the router has learned of its prompt."""
        line = self._line
        if known is not None and known.is_reported and self._space_id in known.chains:
            line.input_length = max(known.tokens, 1)
            line.hash_ids = ids_of_keys(known.chains[self._space_id], self._keys_per_id, self._secret())
            line.estimated = False
        elif self._hashes is not None:
            line.input_length = self._hashes.size_bytes // CHARS_PER_TOKEN
            line.hash_ids = ids_of_text(self._hashes, line.chunk_tokens, self._secret())
            line.estimated = True

        self._hashes = None
        self._has_prompt = True
        self._write_if_complete()

    def _write_if_complete(self) -> None:
        if self._has_prompt and self._has_ended:
            self._write(msgspec.json.encode(self._line) + b"\n")


class TracedAttempt(Attempt):
    """An attempt that shows its response to a `TraceEntry`. Without ``--trace``, streams pay nothing for that."""

    def __init__(
        self, entry: TraceEntry, engine: Engine, model: str, work: SentRequest | None, *, is_stream: bool
    ) -> None:
        super().__init__(engine, model, work, is_stream=is_stream)
        self._entry = entry

    def feed(self, data: bytes) -> None:
        """Read the next bytes of the response."""
        super().feed(data)
        self._entry.feed(data)

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self._entry.end()


def _base_model(engine: Engine, load: NodeLoad) -> str:
    """One name for an engine's aliases and LoRA adapters, which share its cache. Never one that only a client sends."""
    reported = load.serves.keys() & engine.base_models
    return min(reported or engine.base_models or load.serves, default="")


@functools.lru_cache(256)
def stored_bytes_per_token(description: str, sets: tuple[NamespaceSet, ...]) -> int:
    """What agents store for each token of a long prompt, in all namespaces of an engine; 0 if that is unknown."""
    space = space_for(InferenceRequest(), description)
    if space is None:
        return 0

    spaces = NamespaceSet.among(sets, space)
    try:
        full_attention_bytes, _ = spaces.hit_bytes(CHAIN_CHUNKS_MAX)
        all_layers_bytes, _ = spaces.hit_bytes(0)
    except NamespaceError:
        return 0

    if 0 < full_attention_bytes < all_layers_bytes:
        return round(full_attention_bytes * (1 + CHECKPOINT_SHARE) / space.chunk_tokens)
    return round(all_layers_bytes / space.chunk_tokens)
