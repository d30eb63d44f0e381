"""Hands the KV cache of a prompt from a prefill engine to a decode engine.

Its modules are below. The prefill side is `scheduler.handover_sender`, since that depends on the planner of saves.

    params.py   the ``kv_transfer_params`` that both engines get
    wait.py     the decode engine's wait for one prompt, without I/O
    waiter.py   the threads that drive these waits
"""
