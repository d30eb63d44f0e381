"""Parses inference requests, and gets the tokens of their prompts from an engine."""
