"""Logs changes to a node's cache in a journal, and replicates the journals of its peers."""
