"""The side of a migration that takes offered chunks. Start at `adoption`."""
