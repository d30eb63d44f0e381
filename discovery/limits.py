"""Bounds that several modules of discovery share. A bound that only one module uses is defined there."""

from typing import Final

from kvmesh.transport.limits import KIB

NAMESPACE_ID_BYTES: Final = 16
SPACES_MAX: Final = 1024
"""Namespaces in a cache, or in one page of descriptions or of a snapshot."""
LINK_BYTES: Final = NAMESPACE_ID_BYTES + 8
"""The size of a link: the id of a salted namespace's base, and the tag of its tenant and salt."""
NAME_BYTES_MAX: Final = 128
PING_INTERVAL_S: Final = 1.0
PING_TIMEOUT_S: Final = 0.5
FAILED_FORGOTTEN_S: Final = 24 * 3600.0
JOURNAL_BUCKETS: Final = 256
JOURNAL_BATCH_ENTRIES_MAX: Final = 8192
LONG_POLL_S: Final = 1.0
"""How long a follower's request stays open when there are no new entries."""
SLOW_POLL_S: Final = 20.0
"""The long poll timeout with a node that has `SLOW_POLL_FEATURE`. The node's next head reveals a lost request
sooner."""
FEATURES: Final = "features"
"""The key in a member's meta that lists, separated by commas, what it supports beyond its mesh protocol version."""
SLOW_POLL_FEATURE: Final = "poll"
SETS_FEATURE: Final = "sets"
"""The node supports links of salted namespaces, and prefetching a whole set of namespaces."""
SNAPSHOT_PAGE_ENTRIES_MAX: Final = 16_384
"""Chunks in one page of a snapshot: at most 1 MiB."""
DESCRIPTIONS_MAX: Final = 8192
"""Namespaces that one journal describes at a time: at TP 8 with tails, those of 512 models, adapters or tenants."""
DESCRIPTION_BYTES_MAX: Final = 2 * KIB
MAP_ENTRIES_MAX: Final = 10_000_000
"""Chunks in one map, over all nodes. Beyond it whole nodes are left out, and the map is not complete."""
PEERS_TOLD_MAX: Final = 64
"""Addresses of other members in one response to a ping."""
META_ITEMS_MAX: Final = 32
META_CHARS_MAX: Final = 512
"""Characters in one value of a member's meta."""
PACKET_BYTES_MAX: Final = 65_535
"""The size of a received gossip packet, before and after decompression. Sent packets stay far below it."""
LABEL_BYTES_MAX: Final = 255
"""The size of a cluster's label. On the wire its length is one byte."""
INCARNATION_MAX: Final = (1 << 32) - 1
MEMBERS_REMEMBERED_MAX: Final = 64
"""Addresses of members that are saved for the next start."""
SEED_RETRY_S: Final = 60.0
"""How often a node that has peers retries a seed that is not a member. So two clusters that started apart merge."""
STREAM_BACKLOG: Final = 128
WIRE_WARNING_INTERVAL_S: Final = 60.0
"""The shortest time between two warnings of the same cause."""
FALLBACKS_UNTIL_WARNED: Final = 5
FALLBACK_WINDOW_S: Final = 600.0
"""A warning is logged when `FALLBACKS_UNTIL_WARNED` probes within this time succeed only over TCP."""
LEAVE_ROUNDS: Final = 3
LEAVE_ROUND_S: Final = 0.1
NODE_META_BYTES_MAX: Final = 512
"""The size of a node's meta in gossip: memberlist's own bound, which every peer enforces."""
KEYS_ROUND_S: Final = 2.0
"""How long nodes may take to answer one request about gossip keys. A change of keys takes two rounds."""
KEYS_PER_RING_MAX: Final = 16
"""Gossip keys of one node. A rotation needs two, and each costs an attempt to decrypt every packet."""
