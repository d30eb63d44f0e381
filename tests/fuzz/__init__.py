"""A fuzzer of the gossip wire format: any input must decode or raise `WireError`, in bounded memory.

    python -m tests.fuzz --inputs 10000000 --processes 2

`inputs` generates inputs from a seed, `checks` decodes each and checks the outcome, and `running` distributes batches
over processes. A seed gives the same inputs with any number of processes.
"""
