"""The OpenAPI description of ``/api/v1``.

The description lists the fields that programs rely on. A test compares them with the responses of agents.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

Schema = dict[str, Any]


def _object(*, texts: str = "", numbers: str = "", nullable: str = "", **others: Schema) -> Schema:
    """Build the JSON schema of an object whose fields are all required.

    `texts`: the names of the string fields, separated by spaces.
    `numbers`: the names of the numeric fields, likewise.
    `nullable`: the names of the numeric fields that may be null, likewise.
    `others`: further fields, each with its own schema.
    """
    fields: Schema = {name: {"type": "string"} for name in texts.split()}
    fields |= {name: {"type": "number"} for name in numbers.split()}
    fields |= {name: {"type": ["number", "null"]} for name in nullable.split()} | others
    return {"type": "object", "properties": fields, "required": list(fields)}


def _list(**fields: Any) -> Schema:
    return {"type": "array", "items": _object(**fields)}


_TEXT: Final = {"type": ["string", "null"]}
_FLAG: Final = {"type": "boolean"}
_ANY: Final = {"type": "object"}
_MEMBERS: Final = _list(
    texts="name role state address",
    numbers="epoch seq chunks bytes incarnation",
    nullable="rtt_s bytes_per_s head_age_s up_s",
    backend=_TEXT,
    gossip_address=_TEXT,
    public_key=_TEXT,
    meta=_ANY,
)
_MAP: Final = _object(
    numbers="entries missing",
    complete=_FLAG,
    models=_list(
        texts="model revision", numbers="tokens bytes distinct_bytes memory_bytes disk_bytes nodes", served_as=_TEXT
    ),
    namespaces=_list(texts="id model", numbers="nodes chunks bytes"),
    nodes=_list(texts="name fingerprint", numbers="epoch seq chunks bytes", complete=_FLAG, tiers=_ANY),
)
_CHUNKS: Final = _list(texts="does", numbers="copies prefill_s", nullable="fetch_s", reason=_TEXT, node=_TEXT)
ANSWERS: Final = {
    "nodes": (
        "The cluster's members",
        _object(texts="join_refusal view_gap", nodes=_MEMBERS, conflicts=_list(texts="name address other_address")),
    ),
    "map": ("The cluster index: totals by namespace and node", _MAP),
    "stats": ("The counters of this process", _object(texts="node", numbers="epoch")),
    "top": (
        "Cache hits and prefill time saved by node, and the top prefixes",
        _object(
            nodes=_list(texts="name", answers=_FLAG),
            prefixes=_list(texts="key model label", numbers="chunks gets saved_prefill_s"),
        ),
    ),
    "models": ("The models that engines serve", _object(models={"type": "array", "items": {"type": "string"}})),
    "locate": (
        "The nodes that hold a prefix of a prompt",
        _object(numbers="chunks", holders=_list(texts="node tier", numbers="run_chunks")),
    ),
    "explain": (
        "The expected cache hits for a prompt, and the miss reasons",
        _object(texts="node", numbers="chunks found", by_chunk=_CHUNKS),
    ),
    "inspect": (
        "This node's metadata for each chunk of a prompt",
        _object(texts="node", chunks=_list(texts="key label", tier=_TEXT)),
    ),
}

ABOUT_PROMPTS: Final = ("locate", "explain", "inspect")


def describe(prompt: type) -> Schema:
    """Build the OpenAPI document. `prompt` is the request body type of the endpoints that take a prompt."""
    (body,), parts = msgspec.json.schema_components([prompt], ref_template="#/components/schemas/{name}")
    paths = {}
    for name, (summary, schema) in ANSWERS.items():
        operation = {"operationId": name, "summary": summary, "responses": {"200": _json(schema, description=summary)}}
        if name in ABOUT_PROMPTS:
            operation["requestBody"] = _json(body, required=True)
            paths[f"/api/v1/{name}"] = {"post": operation}
        else:
            paths[f"/api/v1/{name}"] = {"get": operation}

    return {
        "openapi": "3.1.0",
        "info": {"title": "kvmesh", "version": "1"},
        "paths": paths,
        "components": {"schemas": parts, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
        "security": [{}, {"token": []}],
    }


def _json(schema: Schema, **others: Any) -> Schema:
    return others | {"content": {"application/json": {"schema": schema}}}
