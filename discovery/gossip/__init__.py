"""Cluster membership by gossip, compatible with HashiCorp's memberlist.

    swim/probes         pings one node at a time, directly and indirectly, then suspects it
    swim/state_merger   applies a message about a node
    swim/queue          piggybacks news on packets, a limited number of times
    swim/push_pull      exchanges two nodes' whole state, to join and repair
    membership, meta    the members and their metadata
    head_table          spreads the digests of journals
    wire                encodes, encrypts and validates
    network             UDP and TCP on one port

The bytes on the wire are memberlist's. The behaviour differs in all profiles:

- Order. A message applies if its (incarnation, state) is larger, so views converge in any order of arrival.
- Suspicion. A newer incarnation restarts a suspicion, since the node has refuted the old one.
- Push/pull. A node merges before it replies, so one exchange heals a partition.
- Restarts. Metadata and incarnation start from the start time, so a restarted node replaces its entry at once, even
  at another address. An address change counts as a restart, but keeps the journal.
- Failed nodes are remembered and retried for a day, so a partition of up to a day heals by itself.
- Pauses. A process that was stopped restarts all suspicions and exchanges its state.

Only in the ``lan`` profile:

- A probe repeats its ping every 80 ms, so that packet loss causes fewer false failures.
- In the second half of a suspicion, a node pings the suspect directly, in case a refutation was lost.
- A new broadcast is sent at once, not at the next tick.
- Beyond 32 nodes, the push/pull interval grows with their number, so a node's traffic stays constant.
"""
