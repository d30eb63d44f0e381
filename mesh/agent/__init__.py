"""The agent: a node that holds chunks, and serves them to its engines and its peers.

`kvmesh.agent.agent` builds its parts. Neither a router nor an engine imports this package.
"""
