"""A fuzzer of the gossip wire format: any input must decode or raise `WireError`, in bounded memory.

    python -m tests.fuzz --inputs 10000000 --processes 2

inputs.py generates inputs from a seed, checks.py decodes each input and checks the outcome, and running.py distributes
batches of inputs over processes. A seed gives the same inputs with any number of processes.

The package `parsers` fuzzes the other parsers.
"""
