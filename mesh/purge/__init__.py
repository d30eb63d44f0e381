"""Deletes the chunks that match a purge, and tracks which agents a purge must reach."""
