"""vLLM servers under load from ``vllm bench serve``: without a connector, with kvmesh, LMCache and Mooncake.

    client ──▶ proxy ──▶ (router) ──▶ N x vLLM ──▶ agents, or a rival's servers

`workloads`, `traces` and `agents` define the requests, and `testbed` the engines and links. The deployments (`systems`)
start the servers on `hosts`, with `engine` in place of a GPU. `runner` orders the runs, `measurement` sends a run's
requests through `proxy` and its `balancer`, and `results` saves the measurements. `goals`, `capacity`, `report` and
`chart` read only saved results. `real_bytes` estimates the checksum and encryption costs that a scaled-down KV cache
hides, and `prediction` feeds a run's trace to the simulator ``kvmesh replay``.

In a *paced* run (``--pace``), the engines wait as long as a GPU would take instead of running the model. A *rival* is a
system that kvmesh is compared with.

Systems run one after the other rather than interleaved, since starting their servers takes longer than a run. So their
timings are comparable only on an otherwise idle machine.
"""
