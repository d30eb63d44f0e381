"""Estimates a model's size and speed from its configuration."""
