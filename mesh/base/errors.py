"""The exception hierarchy of kvmesh, and how a caller should handle each exception.

    KVMeshError
    ├── CallerError               an invalid argument or call: correct it
    │   ├── NamespaceError        a namespace field is missing, invalid, or unknown to the agent
    │   ├── TensorError           a tensor's name, shape, dtype or device does not match its namespace
    │   ├── ChunkTooLargeError    a chunk can never fit into the host memory cache
    │   ├── LeaseError            a hit was used after its release, or after its leases expired
    │   ├── UnsupportedModelError a model's KV cache cannot be shared safely: run it without the mesh
    │   ├── UncheckedModelError   non-prefix KV reuse with a model that has not passed `kvmesh check`: run that
    │   └── SettingsError         a flag, an environment variable, a file or an address is invalid
    ├── AgentUnavailableError     the local agent is not running, or disconnected: start it, then reconnect
    │   └── VersionMismatchError  the agent has another protocol than this client: install one release
    ├── CorruptChunkError         a chunk failed its checksum: use those before it, recompute the rest
    └── PeerError                 a peer failed: counted where it happens, and a miss for the caller
        ├── ProtocolError         a peer's message is malformed, too large, or of an unsupported version
        │   └── OtherProtocolError  the peer has another mesh protocol number
        └── UnreachableError      a peer did not respond in time, or nothing listens at its address

A cache miss never raises: the get returns a shorter prefix. A `PeerError` never reaches an engine.

This module is in the lowest layer, so that `transport`, `discovery` and `mesh` share one exception tree. It imports
nothing.
"""


class KVMeshError(Exception):
    """The base class of all kvmesh errors. Catch it to continue without the mesh after any failure."""


class CallerError(KVMeshError):
    """An invalid argument or call. The message says what is wrong and what would be valid."""


class NamespaceError(CallerError):
    """A namespace field is missing or invalid. The message names the field."""


class TensorError(CallerError):
    """A tensor's name, shape or dtype does not match its namespace. The message has both values."""


class ChunkTooLargeError(CallerError):
    """A chunk is larger than the host memory cache. Raise the agent's `--memory`, or lower `chunk_tokens`."""


class LeaseError(CallerError):
    """A hit was used after its `with` block, or its leases expired. Copy inside the block, or repeat the get."""


class UnsupportedModelError(CallerError):
    """A model's KV cache depends on more than the tokens, or has an unsupported layout. The message says why."""


class UncheckedModelError(CallerError):
    """The model has not passed `kvmesh check`, which non-prefix and cross-model KV reuse (experimental) require."""


class SettingsError(CallerError):
    """A flag, an environment variable, a file or an address is invalid. The message says which and why."""


class AgentUnavailableError(KVMeshError):
    """The local agent does not respond. Start `kvmesh agent`; until then engines run without cache hits."""


class VersionMismatchError(AgentUnavailableError):
    """The agent uses another protocol version. Upgrade kvmesh on the side that the message names."""


class CorruptChunkError(KVMeshError):
    """A chunk failed its checksum and was not returned. Use the chunks before it, and recompute the rest."""


class PeerError(KVMeshError):
    """A peer failed. The agent counts the error, and the caller sees a miss."""


class ProtocolError(PeerError):
    """A peer sent a message that violates the protocol. The message is dropped, and the peer is no longer trusted."""


class OtherProtocolError(ProtocolError):
    """The peer is alive, but has another mesh protocol number. Finish the upgrade."""


class UnreachableError(PeerError):
    """A peer did not respond in time. Try another one."""
