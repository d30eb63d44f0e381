"""Complete responses of a node, for tests that set only the fields that they are about."""

from kvmesh.transport.limits import MESH_PROTOCOL_VERSION


def member_row(name, *, meta=None, **fields):
    return {
        "name": name, "role": "agent", "cache_node": False, "zone": None, "state": "alive", "version": None,
        "protocol": MESH_PROTOCOL_VERSION, "address": f"{name}:7950", "epoch": 1, "seq": 0, "chunks": 0, "bytes": 0,
        "rtt_s": None, "backend": None, "bytes_per_s": None, "head_age_s": None, "up_s": None, "gossip_address": None,
        "incarnation": 0, "public_key": None, "meta": meta or {}, **fields,
    }  # fmt: skip


def nodes_response(*rows, **fields):
    return {"nodes": list(rows), "conflicts": [], "join_refusal": "", "joining": False, "view_gap": "", **fields}


def map_response(**fields):
    return {
        "complete": True, "view_gap": "", "entries": 0, "missing": 0, "labels": [], "namespaces": [], "nodes": [],
        "unlisted": {"namespaces": 0, "chunks": 0, "bytes": 0}, "models": [], "models_total": 0, "sampled": False,
        "prefixes": [], **fields,
    }  # fmt: skip
