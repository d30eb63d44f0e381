"""Handles cluster queries: chunk locations, miss reasons, hit rate and prefill time saved."""
