"""Fuzzers of kvmesh's parsers, other than gossip's.

    python -m tests.fuzz.parsers wire --seconds 600 --guided

An input is a string of bytes, from which a *case* draws its choices (choices.py). The case builds a valid message or
file, changes it (values.py), gives it to the product, and asserts what must hold. It returns the name of the outcome,
so that a test can tell that the inputs are neither too wild nor too tame. A *harness* is a set of cases.

running.py lists the harnesses, and checks what holds for all: no internal error is raised or logged, and memory is
bounded. No input chooses an address that the product connects to.
"""
