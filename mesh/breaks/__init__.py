"""Finds out why the prefix of a conversation has changed, for ``kvmesh breaks`` and the router."""
