"""Computes the chunk keys of a prompt, and asks the agent which of them the mesh has."""
