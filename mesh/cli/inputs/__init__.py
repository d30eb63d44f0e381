"""Reads the files that users give to commands: tokens, requests, traces and model configurations."""
