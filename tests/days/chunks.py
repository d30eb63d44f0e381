"""Chunks without an engine, for the tests that play days."""

import random

from kvmesh import Namespace
from kvmesh.base.units import MIB

HOUR_S = 3600
DAY_S = 24 * HOUR_S
SPACE = Namespace(model="m", revision="r", layers=1, kv_heads=8, head_dim=1, dtype="float16", chunk_tokens=128)
"""A chunk has 4 KiB."""


def add_hosts(fleet, *names, **settings):
    """Start agents with disks, and wait until they know each other."""
    for name in names:
        fleet.add_agent(name, 4 * MIB, 4 * MIB, disk_write="all", **settings)
    fleet.pass_time(10)


def new_keys(count):
    return [random.randbytes(32) for _ in range(count)]


def put(fleet, name, keys, space=SPACE, **terms):
    with fleet.client(name) as mesh:
        mesh.put(space, dict.fromkeys(keys, lambda _: None), **terms)
    return keys


def purge(fleet, name, **selection):
    with fleet.client(name) as mesh:
        return mesh.purge(**selection)


def problems(result):
    return {node["name"]: node["problem"] for node in result["nodes"] if node["problem"]}


def count_held(fleet, name, keys):
    return fleet.do(lambda: sum(map(fleet.entered[name].held.retention.holds, keys)))
