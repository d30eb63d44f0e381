"""Deletes a purge's matches, and knows which agents it must reach."""
