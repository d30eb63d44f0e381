"""Finds out why the prefix of a conversation has changed."""
