"""Prints results: JSON, tables, progress and logs."""
