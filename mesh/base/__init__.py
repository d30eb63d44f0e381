"""General helpers, which know nothing of chunks or clusters."""
