"""Hands the KV cache of a prompt from a prefill engine to a decode engine."""
