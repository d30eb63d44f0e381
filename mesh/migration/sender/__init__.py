"""The side of a migration that offers chunks: `drain`, `spill` and `idle_copy`."""
