"""Bounds that several modules of the transport share, or all three folders.

A bound of one module stands in that module. `kvmesh.discovery.limits` and `kvmesh.limits` have those that only the
modules of their folders share. Reaching a bound is an ordinary, counted error, never a crash and never an endless wait.
This module imports nothing.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- versions ------------------------------------------------------------------------------------------------------
MESH_PROTOCOL_VERSION: Final = 3
"""Between nodes, over the mesh port. Both ends must have the same version."""

# --- chunks --------------------------------------------------------------------------------------------------------
KEY_BYTES: Final = 32
CHUNK_BYTES_MAX: Final = 1 * GIB
"""256 tokens of a 405B model in float32 are less."""
CHAIN_CHUNKS_MAX: Final = 16_384
"""Keys of one request: 4 Mi tokens at 256 tokens a chunk."""

SLICE_RUNS_MAX: Final = 1 << 20
"""Runs of one slice of a chunk. Heads of 128 bytes for each token, layer, K and V need far fewer."""


# --- agent and client ------------------------------------------------------------------------------------------------
ACCEPT_RETRY_S: Final = 0.1
"""The wait before the next attempt to accept a connection, when no file descriptor was free."""
DEADLINE_MAX_S: Final = 3600.0
"""The longest deadline of a get or a prefetch. No request waits longer, and no fetch runs longer without a client."""

# --- transport -------------------------------------------------------------------------------------------------------
MESSAGE_BYTES_MAX: Final = 4 * MIB
"""One control message between nodes."""
FRAME_BYTES_MAX: Final = 16 * MIB
"""One frame of bulk bytes."""
FRAME_BYTES_DEFAULT: Final = 4 * MIB
"""The largest frame that a holder makes, with the largest window. With the first window, `FRAMES_PER_WINDOW` limits it
to 1 MiB."""
READ_WINDOW_BYTES: Final = 16 * MIB
"""The first credit of a read: the bytes that a holder may have under way for it. They are on loan in the holder's
arena, and cost neither end further memory."""
READ_WINDOW_BYTES_MAX: Final = 64 * MIB
"""The largest credit that a holder accepts. The credit of a fast read grows up to it, because each grant wakes the
holder."""
READS_PER_CONNECTION_MAX: Final = 64
"""Reads that a holder serves at the same time on one connection."""
READS_SERVED_MAX: Final = 4096
"""Reads that one holder serves at the same time, for all readers."""
CALLS_PER_PEER_MAX: Final = 256
CALLS_SERVED_MAX: Final = 1024
CALL_TIMEOUT_S: Final = 2.0
SERVED_READ_IDLE_S: Final = 30.0
"""If a reader grants no credit for this long, the holder ends the read and returns its loans."""
SLICES_PER_READ_MAX: Final = 1024
"""Different slices in one read. An engine of another parallel degree needs one, a loader of layers 128."""
HEADER_BYTES_MAX: Final = 4 * KIB
"""The header of one message between nodes: a few numbers, or `ITEMS_PER_MESSAGE_MAX` items."""
READ_WINDOW_BYTES_MIN: Final = 64 * KIB
"""The smallest credit that a holder accepts. With less, a read would be mostly headers."""
ITEMS_PER_MESSAGE_MAX: Final = 64
ITEM_COST_BYTES: Final = 256
"""Each item of a bulk message uses this much credit beside its bytes. So the number of tiny chunks is bounded as
well."""
REFUSAL_CHARS_MAX: Final = 512
LINK_IDLE_S: Final = 60.0
"""A connection without a call or a read for this long is closed. The next one opens it again."""
CONNECT_TIMEOUT_S: Final = 3.0
HANDSHAKE_TIMEOUT_S: Final = 3.0
HEARTBEAT_INTERVAL_S: Final = 2.0
HEARTBEAT_TIMEOUT_S: Final = 6.0
"""A connection is lost if its other end is silent for this long. A reader answers on bulk connections from its bulk
thread, and on all others from its loop. Nothing blocks either for so long."""
QUIET_HEARTBEAT_INTERVAL_S: Final = 25.0
QUIET_HEARTBEAT_TIMEOUT_S: Final = 60.0
"""The same for connections for calls, of which a node has two for each peer. Calls have timeouts of their own."""
INSTANCE_BYTES: Final = 16
"""The random name of one transport, or of one reader's link to it. A restarted peer has another."""
LEASE_S_MAX: Final = 5.0
"""The longest lease of chunks that a reader copies itself. If the reader dies, they are kept from eviction no longer
than this. A reader that is still copying renews the lease."""
LEASE_CHUNKS_MAX: Final = 256
LEASE_RUNS_MAX: Final = 4096
"""Runs that a reader copies itself, of one part or of all parts in a batch. If there are more, the holder gathers
them."""
LEASES_PER_READER_MAX: Final = 256
"""Batches that are lent to one reader at once: those of 64 reads."""
COPY_THREADS: Final = 2
"""Threads that copy and hash, for each lane of a transport. Two reach the memory's bandwidth in one copy."""
COPY_ON_LOOP_BYTES_MAX: Final = 256 * KIB
"""The loop itself copies or hashes up to this size: waking a thread takes longer."""

# --- discovery -------------------------------------------------------------------------------------------------------
PEERS_MAX: Final = 4096


# --- fetching --------------------------------------------------------------------------------------------------------
READ_GRACE_S: Final = 0.05
"""A read ends by itself this long after its deadline. The caller should end it before."""

# --- reads through NIXL ----------------------------------------------------------------------------------------------
NIXL_PROBE_BYTES: Final = 64
"""Bytes that are read from a new peer, to see whether it can be reached."""
NIXL_START_S: Final = 20.0
"""How long a NIXL process may take to start, beside the registration of the arena."""
