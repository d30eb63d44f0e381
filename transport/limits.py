"""Limits that are shared within the transport, or with `discovery` and `mesh`.

A limit that one module uses is defined in that module. `kvmesh.discovery.limits` and `kvmesh.base.limits` have the
limits that are shared only within their packages. Reaching a limit is an ordinary, counted error, never a crash or an
endless wait. This module imports nothing.
"""

from typing import Final

from kvmesh.base.units import GIB, KIB, MIB

# --- versions ------------------------------------------------------------------------------------------------------
MESH_PROTOCOL_VERSION: Final = 4
"""The version of the protocol between nodes, on the mesh port. Both ends must have the same one."""

# --- chunks --------------------------------------------------------------------------------------------------------
KEY_BYTES: Final = 32
CHUNK_BYTES_MAX: Final = 1 * GIB
"""More than the KV cache of 256 tokens of a 405B model in float32."""
CHAIN_CHUNKS_MAX: Final = 16_384
"""The most chunk keys in one request: 4 Mi tokens at 256 tokens per chunk."""

SLICE_RUNS_MAX: Final = 1 << 20
"""The most contiguous byte ranges (runs) in one slice of a chunk. Even a layout with a separate run for the K and the V
of each token and layer, with heads of 128 bytes, needs far fewer."""


# --- agent and client ------------------------------------------------------------------------------------------------
ACCEPT_RETRY_S: Final = 0.1
"""The wait before the next attempt to accept a connection, when no file descriptor was free."""
DEADLINE_MAX_S: Final = 3600.0
"""The longest deadline of a get or a prefetch. No request waits longer, and no fetch runs longer without a client."""

# --- transport -------------------------------------------------------------------------------------------------------
MESSAGE_BYTES_MAX: Final = 4 * MIB
"""The maximum size of a control message between nodes."""
FRAME_BYTES_MAX: Final = 16 * MIB
"""The maximum size of a frame of chunk data."""
FRAME_BYTES_DEFAULT: Final = 4 * MIB
"""The largest data frame that a holder sends, reached at the maximum flow-control window. With the initial window,
`FRAMES_PER_WINDOW` limits frames to 1 MiB."""
READ_WINDOW_BYTES: Final = 16 * MIB
"""The initial flow-control credit of a read: the bytes that a holder may have in flight for it. They are sent straight
from the holder's arena, and cost neither end extra memory."""
READ_WINDOW_BYTES_MAX: Final = 64 * MIB
"""The largest flow-control window that a holder accepts. A fast read's window grows up to this size so that it needs
fewer credit grants, each of which wakes the holder."""
READS_PER_CONNECTION_MAX: Final = 64
"""The most concurrent reads that a holder serves on one connection."""
READS_SERVED_MAX: Final = 4096
"""The most concurrent reads that a holder serves across all readers."""
CALLS_PER_PEER_MAX: Final = 256
CALLS_SERVED_MAX: Final = 1024
CALL_TIMEOUT_S: Final = 2.0
SERVED_READ_IDLE_S: Final = 30.0
"""If a reader grants no credit for this long, the holder ends the read and lets its chunks be evicted again."""
SLICES_PER_READ_MAX: Final = 1024
"""The most distinct slices in one read. An engine with a different degree of parallelism needs one, and layer-wise
loading needs 128."""
HEADER_BYTES_MAX: Final = 4 * KIB
"""The maximum size of a message header, which holds a few numbers, or `ITEMS_PER_MESSAGE_MAX` items."""
READ_WINDOW_BYTES_MIN: Final = 64 * KIB
"""The smallest flow-control window that a holder accepts. With less, a read would be mostly headers."""
ITEMS_PER_MESSAGE_MAX: Final = 64
ITEM_COST_BYTES: Final = 256
"""The credit that each item of a bulk message uses on top of its bytes. It bounds the number of tiny chunks in
flight."""
REFUSAL_CHARS_MAX: Final = 512
LINK_IDLE_S: Final = 60.0
"""A connection without a call or a read for this long is closed. The next call or read reopens it."""
CONNECT_TIMEOUT_S: Final = 3.0
HANDSHAKE_TIMEOUT_S: Final = 3.0
HEARTBEAT_INTERVAL_S: Final = 2.0
HEARTBEAT_TIMEOUT_S: Final = 6.0
"""A connection is lost if its other end is silent for this long. A reader answers heartbeats from its bulk thread on
bulk connections, and from its event loop on all others. Neither is ever blocked for that long."""
QUIET_HEARTBEAT_INTERVAL_S: Final = 25.0
QUIET_HEARTBEAT_TIMEOUT_S: Final = 60.0
"""The heartbeat interval and timeout of connections for calls, of which a node has two per peer. Calls have their own
timeouts."""
INSTANCE_BYTES: Final = 16
"""The size of the random id of a transport, or of a reader's link to it. A restarted peer has a new id."""
LEASE_S_MAX: Final = 5.0
"""The longest lease for a one-sided read, in which the reader copies from the holder's memory. If the reader dies, the
chunks are protected from eviction no longer than this. A reader that is still copying renews the lease."""
LEASE_CHUNKS_MAX: Final = 256
LEASE_RUNS_MAX: Final = 4096
"""The most contiguous byte ranges (runs) in one batch of a one-sided read. If a single slice has more, the holder
gathers it into one buffer and sends that instead."""
LEASES_PER_READER_MAX: Final = 256
"""The most leases (one per batch of chunks) that one reader may hold at once: enough for 64 concurrent reads."""
COPY_THREADS: Final = 2
"""The number of threads that copy and hash chunks, per lane (parallel transfer path, see zmq/lanes.py). For a single
copy, two threads saturate the memory bandwidth."""
COPY_ON_LOOP_BYTES_MAX: Final = 256 * KIB
"""Data up to this size is copied or hashed directly on the event loop, because waking a thread would take longer."""

# --- discovery -------------------------------------------------------------------------------------------------------
PEERS_MAX: Final = 4096


# --- fetching --------------------------------------------------------------------------------------------------------
READ_GRACE_S: Final = 0.05
"""The grace period after its deadline at which a read times out by itself. The caller should cancel it earlier."""

# --- reads through NIXL ----------------------------------------------------------------------------------------------
NIXL_PROBE_BYTES: Final = 64
"""The size of the probe read that checks whether a new peer is reachable."""
NIXL_START_S: Final = 20.0
"""How long a NIXL process may take to start, not counting the registration of the arena."""
