"""Checks through two engines' API that a hit from a peer changes no answer.

A checksum proves that a reader gets the writer's bytes. Only a comparison of results shows that they mean the same to
both engines. This is ``kvmesh doctor --answers``. Start at `trial`. The modules:

    replicas      the cluster's engines, and connections to their agents
    pairs         which engines to try with each other
    quiz          a new document, and questions about it
    completions   the requests to one engine
    transfer      the prefetch from the writer's agent to the reader's
    verdict       the comparison of next-token probabilities
    trial         the steps for one pair, and their result
"""
