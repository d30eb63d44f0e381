"""Lists a cluster's problems, as a pure function of what its nodes report.

`kvmesh.node.views.health_poll` collects the reports. ``kvmesh doctor``, ``nodes``, ``top``, the web UI and the metric
``kvmesh_problems`` show the list.

    state        what the rules read
    find         applies all rules, and merges their results
    membership   nodes that do not find or reach each other
    engines      engines that their agent or a router cannot use
    sharing      engines that work, but get no hits from each other
    resources    memory, disks, the index, RDMA and GPU copies

A rule judges a result, not a precondition: an engine needs no URL until a router lacks it.
"""
