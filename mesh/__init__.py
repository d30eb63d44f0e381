"""Peer-to-peer KV cache sharing for LLM inference engines.

    import kvmesh
    mesh = kvmesh.connect()
    space = kvmesh.Namespace(model="…", revision="…", dtype="bfloat16", layers=30, kv_heads=3, head_dim=64)
    chain = space.chain(token_ids)
    mesh.put(space, {chain[0]: tensor})
    with mesh.get(space, chain, deadline_s=0.5) as hit: ...

Names are imported lazily, so `import kvmesh` and `kvmesh --help` are fast and need neither numpy nor torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from kvmesh.base.errors import (
        AgentUnavailableError,
        CallerError,
        ChunkTooLargeError,
        CorruptChunkError,
        KVMeshError,
        LeaseError,
        NamespaceError,
        PeerError,
        ProtocolError,
        SettingsError,
        TensorError,
        UncheckedModelError,
        UnreachableError,
        UnsupportedModelError,
        VersionMismatchError,
    )
    from kvmesh.base.version import __version__ as __version__
    from kvmesh.client.cluster import ClusterClient
    from kvmesh.client.cluster_search import connect_cluster
    from kvmesh.client.hit import Hit
    from kvmesh.client.mesh import Mesh, connect
    from kvmesh.client.results import Lookup, PutResult
    from kvmesh.keys.namespace import Namespace, TensorSpec
    from kvmesh.keys.parts import Part

_HOMES = {
    "kvmesh.client.mesh": ("Mesh", "connect"),
    "kvmesh.client.cluster": ("ClusterClient",),
    "kvmesh.client.cluster_search": ("connect_cluster",),
    "kvmesh.client.results": ("Lookup", "PutResult"),
    "kvmesh.client.hit": ("Hit",),
    "kvmesh.keys.namespace": ("Namespace", "TensorSpec"),
    "kvmesh.keys.parts": ("Part",),
    "kvmesh.base.version": ("__version__",),
    "kvmesh.base.errors": (
        "AgentUnavailableError", "CallerError", "ChunkTooLargeError", "CorruptChunkError", "KVMeshError", "LeaseError",
        "NamespaceError", "PeerError", "ProtocolError", "SettingsError", "TensorError", "UncheckedModelError",
        "UnreachableError", "UnsupportedModelError", "VersionMismatchError",
    ),
}  # fmt: skip
_HOME_OF = {name: module for module, names in _HOMES.items() for name in names}

__all__ = [
    "AgentUnavailableError",
    "CallerError",
    "ChunkTooLargeError",
    "ClusterClient",
    "CorruptChunkError",
    "Hit",
    "KVMeshError",
    "LeaseError",
    "Lookup",
    "Mesh",
    "Namespace",
    "NamespaceError",
    "Part",
    "PeerError",
    "ProtocolError",
    "PutResult",
    "SettingsError",
    "TensorError",
    "TensorSpec",
    "UncheckedModelError",
    "UnreachableError",
    "UnsupportedModelError",
    "VersionMismatchError",
    "connect",
    "connect_cluster",
]


def __getattr__(name: str) -> Any:
    if name not in _HOME_OF:
        raise AttributeError(f"module 'kvmesh' has no attribute {name!r}")
    return getattr(import_module(_HOME_OF[name]), name)
