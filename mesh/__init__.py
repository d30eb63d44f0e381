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
    from kvmesh.base.errors import AgentUnavailableError as AgentUnavailableError
    from kvmesh.base.errors import CallerError as CallerError
    from kvmesh.base.errors import ChunkTooLargeError as ChunkTooLargeError
    from kvmesh.base.errors import CorruptChunkError as CorruptChunkError
    from kvmesh.base.errors import KVMeshError as KVMeshError
    from kvmesh.base.errors import LeaseError as LeaseError
    from kvmesh.base.errors import NamespaceError as NamespaceError
    from kvmesh.base.errors import PeerError as PeerError
    from kvmesh.base.errors import ProtocolError as ProtocolError
    from kvmesh.base.errors import SettingsError as SettingsError
    from kvmesh.base.errors import TensorError as TensorError
    from kvmesh.base.errors import UncheckedModelError as UncheckedModelError
    from kvmesh.base.errors import UnreachableError as UnreachableError
    from kvmesh.base.errors import UnsupportedModelError as UnsupportedModelError
    from kvmesh.base.errors import VersionMismatchError as VersionMismatchError
    from kvmesh.base.version import __version__ as __version__
    from kvmesh.client.cluster import ClusterClient as ClusterClient
    from kvmesh.client.cluster_search import connect_cluster as connect_cluster
    from kvmesh.client.hit import Hit as Hit
    from kvmesh.client.mesh import Mesh as Mesh
    from kvmesh.client.mesh import connect as connect
    from kvmesh.client.results import Lookup as Lookup
    from kvmesh.client.results import PutResult as PutResult
    from kvmesh.keys.namespace import Namespace as Namespace
    from kvmesh.keys.namespace import TensorSpec as TensorSpec
    from kvmesh.keys.parts import Part as Part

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

__all__ = sorted(_HOME_OF.keys() - {"__version__"})


def __getattr__(name: str) -> Any:
    if name not in _HOME_OF:
        raise AttributeError(f"module 'kvmesh' has no attribute {name!r}")
    return getattr(import_module(_HOME_OF[name]), name)
