"""Reads an inference request: its path, body, model and size."""
