"""Checks what a client sends as the arguments of its requests."""

from __future__ import annotations

from collections.abc import Sequence

from kvmesh.agent.provenance.facts import Served
from kvmesh.agent.tiers.held_chunks import HeldChunks
from kvmesh.base.errors import CallerError
from kvmesh.keys import descriptions as spaces
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.request_chain import RequestChain
from kvmesh.protocol.blobs import unpack_keys
from kvmesh.protocol.messages import RequestReport, WaitingReport
from kvmesh.transport.interface import Slice
from kvmesh.transport.limits import SLICE_RUNS_MAX


def chain_of(blob: bytes) -> tuple[bytes, ...]:
    """The keys of a chain. Raises `CallerError` if a key is in it twice."""
    keys = unpack_keys(blob)
    if len(set(keys)) != len(keys):
        raise CallerError("the chain contains a chunk twice: pass each chunk key once, in prompt order")
    return keys


def served_space(held: HeldChunks, name: str, space: bytes) -> str:
    """Validate the namespace JSON that an engine serves under the model name `name`, and return it as text.

    The text is passed on to other nodes. Also records the name, for `purge --model`.
    """
    checked = spaces.namespace_from_json(space)
    held.provenance.serves(Served(name, checked.model, checked.revision))
    return space.decode()


def slice_of(space: Namespace, numbers: tuple[int, int, int, int] | None) -> Slice | None:
    """The part of each chunk that a client asks for. Raises `CallerError` if a chunk has no such part."""
    if numbers is None:
        return None
    offset, run, stride, count = numbers
    part = Slice(offset, run, stride if count > 1 else 0, count)  # a single run may come with any stride
    overlaps = part.count > 1 and part.stride_bytes < part.run_bytes
    if not part.bytes or overlaps or part.count > SLICE_RUNS_MAX or part.end > space.chunk_bytes:
        raise CallerError(f"no such part in a chunk of this namespace ({space.chunk_bytes} bytes): {part}")
    return part


def request_chain(keys: Sequence[bytes], checkpoints: list[int] | None) -> RequestChain:
    """Raises `CallerError` if a checkpoint lies beyond the keys."""
    if checkpoints and max(checkpoints) >= len(keys):
        raise CallerError(f"a chain of {len(keys)} chunks has no checkpoint at index {max(checkpoints)}")
    return RequestChain(keys, checkpoints)


def reported_chains(report: RequestReport | WaitingReport) -> list[RequestChain]:
    """The chains of an engine's report. Raises `CallerError`."""
    checkpoints = report.checkpoints or [None] * len(report.chains)
    if len(checkpoints) != len(report.chains):
        raise CallerError(f"got {len(report.chains)} chains, but the checkpoints of {len(checkpoints)}")
    return list(map(request_chain, map(chain_of, report.chains), checkpoints))
