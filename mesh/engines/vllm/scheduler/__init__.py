"""The parts of the KV connector that run in vLLM's scheduler process.

Requests and steps:

    scheduler.py        `MeshConnectorScheduler`: takes the hooks' calls, and plans each step
    settings.py         its settings
    startup.py          derives these, and the namespaces, from vLLM's configuration
    request_tracker.py  the state of each request, and its tag and retention hint
    sharing_rules.py    which requests bypass the mesh
    step_timer.py       measures the prefill cost from the duration of steps

Keys and lookups:

    spaces.py           the namespaces, by tenant and LoRA adapter
    adapters.py         names each LoRA adapter by the weights that the workers have
    chains.py           the chunk keys of a prompt, and of its tail
    key_cache.py        caches the keys of recent prompts
    prefix_lookup.py    the input and the result of one lookup
    lookups.py          runs lookups at the agent, in background threads
    request_lookups.py  starts each request's lookup, and waits for it or gives it up
    arrivals.py         the lookups of requests that the scheduler has yet to see
    refresher.py        repeats the lookups of waiting requests

Transfers:

    loads.py            `LoadPlanner`: which tokens are loaded, and into which blocks
    saves.py            `SavePlanner`: which blocks are saved, and when the workers may read them
    active_saves.py     the saves that have not ended, and their blocks
    lost_history.py     whether a history that the mesh has lost is saved again
    checkpoints.py      where sliding windows and recurrent states are saved
    handover/           prefill/decode disaggregation: its parameters, and the decode engine's wait
    handover_sender.py  its prefill side: the response, the held blocks and the signal

For agents and routers:

    reports.py          `Reporter`: the queue, each request's cache hits and its retention hint
    health.py           whether the engine is paused or leaves, and the connector's notices
    unshared.py         the reports of an engine whose connector shares nothing
    keeping.py          the chunks that a retention hint covers
    events.py           announces the agent's chunks as KV events
    kv_events.py        makes vLLM's event objects for that
"""
