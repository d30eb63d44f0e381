"""Decides which of vLLM's blocks are saved, and holds them until the workers have read them."""
