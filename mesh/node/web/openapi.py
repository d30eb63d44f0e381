"""The OpenAPI description of ``/api/v1``, generated from the types in `kvmesh.protocol.responses`."""

from __future__ import annotations

from typing import Any, Final, TypedDict

import msgspec

from kvmesh.protocol.responses.cache_map import MapResponse
from kvmesh.protocol.responses.explain import ExplainResponse, InspectResponse
from kvmesh.protocol.responses.locate import LocateResponse
from kvmesh.protocol.responses.nodes import NodesResponse
from kvmesh.protocol.responses.stats import StatsResponse
from kvmesh.protocol.responses.top import TopResponse

type Schema = dict[str, Any]


class ModelsResponse(TypedDict):
    """The names of the served models."""

    models: list[str]


ANSWERS: Final[dict[str, tuple[str, type]]] = {
    "nodes": ("The cluster's members", NodesResponse),
    "map": ("The cluster index: totals by namespace and node", MapResponse),
    "stats": ("The counters of this process", StatsResponse),
    "top": ("Cache hits and prefill time saved by node, and the top prefixes", TopResponse),
    "models": ("The models that engines serve", ModelsResponse),
    "locate": ("The nodes that hold a prefix of a prompt", LocateResponse),
    "explain": ("The expected cache hits for a prompt, and the miss reasons", ExplainResponse),
    "inspect": ("This node's metadata for each chunk of a prompt", InspectResponse),
}
ABOUT_PROMPTS: Final = ("locate", "explain", "inspect")
_REFERENCE: Final = "#/components/schemas/{name}"


def describe(prompt: type) -> Schema:
    """Build the OpenAPI document. `prompt` is the request body type of the endpoints that take a prompt."""
    (body,), parts = msgspec.json.schema_components([prompt], ref_template=_REFERENCE)
    kinds = [kind for _, kind in ANSWERS.values()]
    schemas, response_parts = msgspec.json.schema_components(kinds, ref_template=_REFERENCE)
    parts |= _with_numbers(response_parts)

    paths = {}
    for (name, (summary, _)), schema in zip(ANSWERS.items(), schemas, strict=True):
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


def _with_numbers(schema: Any) -> Any:
    """Declare integers as numbers. Version 1 of the API does, and generated clients depend on that."""
    if isinstance(schema, dict):
        return {key: _with_numbers(value) for key, value in schema.items()}
    if isinstance(schema, list):
        return list(map(_with_numbers, schema))
    return "number" if schema == "integer" else schema


def _json(schema: Schema, **others: Any) -> Schema:
    return others | {"content": {"application/json": {"schema": schema}}}
