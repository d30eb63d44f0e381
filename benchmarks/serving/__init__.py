"""Two vLLM servers under load from ``vllm bench serve``: without a connector, with kvmesh, LMCache and Mooncake.

    client ──▶ proxy ──▶ (kvmesh router) ──▶ 2 x vLLM ──▶ agents, or a rival's servers

`workloads` and `traces` say what is sent, `systems` starts what serves it, `runner` measures one run through `proxy`,
and `results` saves it. `goals`, `report` and `chart` read only saved results.

Systems run one after the other, since a start takes longer than a run. So compare times only on a quiet machine.
"""
