"""This tree with a raised protocol number, as a later release may have it."""

import sys
import time

from kvmesh.protocol.engine_report import REFUSAL

_RAISED = {
    "mesh": "import kvmesh.transport.limits as limits; limits.MESH_PROTOCOL_VERSION += 1",
    "socket": "import kvmesh.base.limits as limits; limits.AGENT_PROTOCOL_VERSION += 1",
}
_CLI = "import sys; from kvmesh.cli.entry import main; sys.exit(main())"


def kvmesh_with_next(protocol):
    """The `program` of a `Cluster`. `protocol` is "mesh" or "socket"."""
    return [sys.executable, "-c", f"{_RAISED[protocol]}\n{_CLI}"]


def refused_engines(agents, agent):
    """The URLs that an agent of `LocalAgents` gives routers, of the engines that share nothing."""
    load = agents.do(lambda: agent.engines.load(time.monotonic(), {}))
    return [url for url in load.engines if load.of(url).report.has_notice(REFUSAL)]
