"""Decides whether a fetch beats prefill. Agents, engines and routers share these pure functions."""
