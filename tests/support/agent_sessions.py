"""Sessions in WEKA's format, with the fields of the files in github.com/callanjfox/kv-cache-tester."""


def call(at_s, blocks, **fields):
    blocks = list(blocks)
    return {"t": at_s, "type": "n", "model": "m", "in": 64 * len(blocks), "out": 0, "hash_ids": blocks} | fields


def subagent(at_s, *calls):
    return {"t": at_s, "type": "subagent", "agent_id": "agent_001", "status": "completed", "requests": list(calls)}


def session(*requests, **fields):
    return {"id": "s", "models": ["m"], "block_size": 64, "hash_id_scope": "local", "requests": list(requests)} | fields
