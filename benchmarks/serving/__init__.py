"""vLLM servers under load from ``vllm bench serve``: without a connector, with kvmesh, LMCache and Mooncake.

    client ──▶ proxy ──▶ (router) ──▶ N x vLLM ──▶ agents, or a rival's servers

`workloads`, `traces` and `agents` define the requests, and `testbed` the engines and links. `systems`, `kvmesh_systems`
and `rivals` start the servers on `hosts`, with `engine` in place of a GPU. `runner` orders the runs, `measurement`
takes one through `proxy` and its `balancer`, and `results` saves it. `goals`, `capacity`, `report` and `chart` read
only saved results. `real_bytes` has the costs that a scaled-down KV cache hides, and `prediction` replays a run's
trace.

In a *paced* run (``--pace``), the engines wait as long as a GPU would take instead of running the model. A *rival* is a
system that kvmesh is compared with.

Systems run one after the other, since a start takes longer than a run. So compare times only on a quiet machine.
"""
