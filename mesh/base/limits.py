"""Bounds that several modules share. A bound that only one module uses is defined there."""

from typing import Final

from kvmesh.base.units import GIB

AGENT_PROTOCOL_VERSION: Final = 18
"""The version of the messages between a client and its agent, over the unix socket."""
CHUNK_TOKENS_DEFAULT: Final = 256
EXTENT_ALIGNMENT_BYTES: Final = 4096
"""One page, so that each extent can be individually registered with a NIC, read with O_DIRECT, or freed to the OS."""
ARENA_BYTES_DEFAULT: Final = 4 * GIB
AGENT_HELLO_TIMEOUT_S: Final = 5.0
CLIENT_CONNECTIONS_MAX: Final = 32
"""The most connections that one client opens. That many calls can wait at once; a further call waits for a free
connection."""
CLIENT_REPLY_GRACE_S: Final = 5.0
"""How long after its own deadline a client waits for the agent's reply before it closes the connection."""
GET_DEADLINE_DEFAULT_S: Final = 0.5
ENGINE_SHARDINGS_S: Final = 10.0
"""How long a vLLM engine remembers which tensor-parallel sizes of its model the cluster has."""
ENGINE_DEADLINE_MIN_S: Final = 0.05
"""The shortest deadline that an engine derives. Below it, scheduling delays alone would turn a hit into a miss."""
ENGINE_STALL_S_MAX: Final = 30.0
"""How long an engine waits at most for a load that makes no progress."""
SESSION_SPACES_MAX: Final = 256
"""The maximum number of open namespaces per connection. Beyond it, both client and agent drop the oldest."""
LEASE_S_DEFAULT: Final = 30.0
"""How long a client's leases last without being renewed. A live client renews them before they expire."""
LEASE_S_MIN: Final = 0.05
LEASE_S_MAX: Final = 3600.0
RENEWALS_PER_MESSAGE_MAX: Final = 65_536
"""The maximum number of gets whose leases can be renewed in one message."""
PREFETCH_DEADLINE_DEFAULT_S: Final = 10.0
PREFILL_TOKENS_MIN_DEFAULT: Final = 512
"""A router sends a prompt through a prefill engine if it has more uncached tokens than this. A shorter prefill on the
decode engine stalls that engine's streams for less time than a handover would take."""
BODY_MEMORY_BYTES_DEFAULT: Final = 512 << 20
"""The limit on the total size of the request bodies that a router holds at once."""

METRICS_MODELS_MAX: Final = 32
"""The most models that have metrics of their own. Further ones count as `OTHER_MODELS`."""
OTHER_MODELS: Final = "other"
STALL_TIMEOUT_S_DEFAULT: Final = 120.0
"""How long a router keeps a stalled engine's streams open. Generous, since compiling a kernel also stalls an engine."""

DISK_OPEN_WAIT_SHARE: Final = 0.5
"""The fraction of its time limit for which a drain or a shutdown waits for disks to open. The rest is for the drain."""
TAIL_TTL_S: Final = 600.0
"""A tail's TTL on the node that saved it. Most tails are useless after the next turn, which completes the chunk."""

MEMORY_FACTOR: Final = 2
"""The advised ratio of an agent's memory to its engines' caches. At 1, it holds only what they have themselves."""
