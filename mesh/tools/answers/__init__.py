"""Checks through the engines' API that a hit from a peer gives the answers of a prefill.

A checksum proves that a reader gets the writer's bytes. Only a comparison of results shows that they mean the same to
both engines. This is ``kvmesh doctor --answers``. Start at `trial`, then read `verdict`. The modules:

    replicas      the cluster's engines, and connections to their agents
    pairs         which engines to try with each other
    rounds        the trials of a fleet, and the search for its odd replica
    trial         the steps for one pair, and their result
    baselines     each engine's answers from its own prefill
    quiz          a new document, and questions about it
    questions     the types of a question and its answer
    examinee      one engine, and the sources of its hits
    completions   the requests to one engine
    transfer      the way of the chunks from the writer's agent to the reader's
    distances     how far two sets of answers are apart
    verdict       the tolerances, and the reasons
    threads       several trials at once
"""
