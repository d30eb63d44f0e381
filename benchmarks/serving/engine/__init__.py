"""Modules for the servers under test, which have this folder on their path. They import nothing of the benchmark."""
