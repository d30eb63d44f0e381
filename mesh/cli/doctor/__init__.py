"""The checks of `kvmesh doctor`: ports, memory, GPUs, peer connectivity and cluster keys.

Start at `checks`. The modules:

    finding          the result of a check
    checks           runs the checks of this host
    running          the cluster's problems, and what works on a running node
    local_router     a host with a router or a controller instead of an agent
    software         Python, packages and the C extension
    host             memory, limits, GPUs and RDMA NICs
    disks            the folder of a --disk, and its file system
    endpoints        the agent's socket directory and ports
    agent_settings   the key file, HTTP port, engines, disks and seeds in an agent's flags
    probe            --peer: connectivity to one peer
    gpus             --gpu: correctness and bandwidth of GPU copies
    answers          --answers: whether a hit from a peer changes answers
"""
