"""Whose chunks these are: their labels, tenants and served models, as purges and the CLI need them."""
