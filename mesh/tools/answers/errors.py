"""The ways in which a trial ends without a result."""

from __future__ import annotations

from kvmesh.base.errors import KVMeshError


class NotProvenError(KVMeshError):
    """A trial lacks the evidence for a verdict. The message says what to do."""


class NoHitError(NotProvenError):
    """The writer's chunks have not reached the reader's KV cache."""
