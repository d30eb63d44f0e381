"""The messages and the arena between a client and its agent, and the cluster queries."""
