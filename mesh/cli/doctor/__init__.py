"""The checks of `kvmesh doctor`: ports, memory, GPUs, peer connectivity and cluster keys.

Start at `checks`. The modules:

    finding          the result of a check
    checks           runs the checks of this host, and checks a running agent
    software         Python, packages and the C extension
    host             memory, limits, file systems, GPUs and RDMA NICs
    rdma             whether the running agent uses RDMA, or why not
    endpoints        the agent's socket directory and ports
    agent_settings   the key file, HTTP port, engines, disks and seeds in an agent's flags
    probe            --peer: connectivity to one peer
    gpus             --gpu: correctness and bandwidth of GPU copies
"""
