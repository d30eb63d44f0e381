"""Records the labels, tenants and served models of chunks."""
