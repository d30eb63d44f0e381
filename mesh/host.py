"""Re-exports `kvmesh.node.host` under the name that it had in release 0.1.0."""

from kvmesh.node.host import Gpu, HostFacts, host_facts

__all__ = ["Gpu", "HostFacts", "host_facts"]
