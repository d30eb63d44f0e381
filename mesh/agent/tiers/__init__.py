"""Joins memory and disks: one interface to the chunks of a node, and to their namespaces."""
