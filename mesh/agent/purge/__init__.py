"""Deletes the chunks that purges cover, from memory and disks."""
