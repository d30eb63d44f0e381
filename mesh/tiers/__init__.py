"""Joins memory and disks: retention, labels, deletes and purges of the chunks of one node."""
