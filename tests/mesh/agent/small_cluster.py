"""Starts a small cluster of in-process agents, and stores chunks on them."""

from tests.mesh.agent.tiers.support import SPACE, Node
from tests.support import content


def nodes(agents, disks=(), **memories):
    """Start a cluster with one agent per keyword argument, ``name=RAM size in chunks``. Only the first gets `disks`."""
    started = []
    for name, memory in memories.items():
        join = tuple(node.name for node in started)
        started.append(Node(agents, name, () if started else disks, memory=memory, join=join))
    for node in started:
        agents.wait_alive(node.agent, *memories)
    return started


def put(node, keys, **terms):
    assert not node.mesh.put(SPACE, {key: content.fill(key) for key in keys}, **terms).refused
    return keys
