"""The cost model that selects a node for a prompt. `kvmesh.router`, ``kvmesh route`` and ``replay`` all use it."""
