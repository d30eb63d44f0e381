"""Records what engines report: their load and requests, and the prefixes and tenants that hit."""
