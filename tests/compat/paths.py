"""Collects the HTTP endpoints' request fields, response fields and metrics, for the compatibility check."""

import json
import re
from functools import partial
from http.client import HTTPConnection

from tests.compat.fields import fields_of, joined, kind_of
from tests.compat.mesh import SPACE, TOKENS

PROMPT_QUERY = {"model": "chat", "token_ids": TOKENS, "cache_salt": "", "space": SPACE}
WORKER = {
    "worker_id": 1,
    "endpoint": "http://127.0.0.1:9",
    "model_name": "chat",
    "routing_group": "default",
    "block_size": 16,
    "data_parallel_start_rank": 0,
    "data_parallel_size": 1,
    "node": "one",
}
SELECTION = {
    "model_name": "chat",
    "routing_group": "default",
    "selection_id": "a",
    "token_ids": TOKENS,
    "isl_tokens": 96,
    "lora_name": "",
    "cache_salt": "",
    "allowed_worker_ids": [1],
    "pinned_worker": {"worker_id": 1, "dp_rank": 0},
    "router_config_override": {},  # a field of Dynamo's worker selection API that kvmesh ignores
}
RESERVATION = {"selection_id": "c", "worker_id": 1, "dp_rank": 0, "effective_prefill_tokens": 96, "isl_tokens": 96}
REQUESTS = (
    *(("GET", path, None) for path in ("/", "/healthz", "/readyz", "/metrics", "/nothing")),
    *(("GET", f"/api/v1/{name}", None) for name in ("nodes", "map", "stats", "top", "models", "overview")),
    ("GET", "/api/v1/openapi.json", None),
    ("POST", "/api/v1/locate", PROMPT_QUERY),
    ("POST", "/api/v1/explain", PROMPT_QUERY),
    ("POST", "/workers", WORKER),
    ("GET", "/workers", None),
    ("POST", "/select", SELECTION),
    ("POST", "/reservations", {"selection_id": "a"}),
    ("POST", "/reservations/a/prefill_complete", None),
    ("POST", "/reservations/a/output_block", None),
    ("DELETE", "/reservations/a", None),
    ("POST", "/select_and_reserve", SELECTION | {"selection_id": "b"}),
    ("POST", "/reservations", RESERVATION),
    ("DELETE", "/workers/1", None),
)
INSPECT = ("POST", "/api/v1/inspect", PROMPT_QUERY | {"label": ""})
"""A request to the inspect endpoint, which agents serve, but controllers and routers do not."""


def chat_about(*documents):
    """A chat request with a text part per document, marked so that the router may reorder the parts for cache hits."""
    parts = [{"type": "text", "text": text, "order": "any"} for text in documents]
    return {"model": "chat", "messages": [{"role": "user", "content": parts}]}


PROXIED = (
    ("GET", "/v1/models", None),
    ("POST", "/v1/completions", {"model": "chat", "prompt": "Why?"}),
    ("POST", "/v1/chat/completions", chat_about("one", "two")),
)


def sources(ready):
    """(name, origin, function that reads the fields) tuples of all HTTP endpoints, for `fields.compare_sources`."""
    two, controller, router = (ready[name] for name in ("two", "controller", "router"))
    found = []
    for host, address, requests in (
        ("agents", two["http_address"], (*REQUESTS, INSPECT)),
        ("controllers", controller["http_address"], REQUESTS),
        ("routers", router["http_address"], REQUESTS),
        ("routers, for engines", router["proxy_address"], PROXIED),
    ):
        summaries = {}
        for request in requests:
            what = " ".join(request[:2]).removeprefix("GET /api/v1/").removeprefix("POST /api/v1/")
            if what in ("stats", "GET /metrics") and host == "agents":
                what += " of agents"  # agents report more fields than other nodes
            elif what == "inspect":
                what += " of agents"  # the prompt is not cached here: fewer fields than from `kvmesh inspect`
            found.append((what, f"HTTP of {host}", partial(response_fields, summaries, address, *request)))
            if host == "agents" and len(request[2] or ()) > 1:
                found.append((f"request of {' '.join(request[:2])}", host, partial(request_fields, address, *request)))
        found.append((f"HTTP of {host}", "status and type", lambda summaries=summaries: summaries))
    return found


def ask(address, method, path, body=None):
    connection = HTTPConnection(address, timeout=30)
    connection.request(method, path, None if body is None else json.dumps(body))
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response, text


def response_fields(summaries, address, method, path, body):
    """Return the fields of a response, and record its status, content type and kvmesh headers in `summaries`."""
    response, text = ask(address, method, path, body)
    kind = response.headers["Content-Type"].partition(";")[0]
    kvmesh_headers = [name for name in response.headers if name.lower().startswith("x-kvmesh-")]
    summaries[f"{method} {path}"] = "|".join([str(response.status), kind, *kvmesh_headers])

    if path == "/metrics":
        return metrics_in(text)
    if kind != "application/json":
        return {}
    return (declared_in if path.endswith("/openapi.json") else fields_of)(json.loads(text))


def metrics_in(text):
    """Parse Prometheus text into {metric name with labels: metric type}."""
    text = re.sub(r'(kvmesh_build_info\{version=)"[^"]*"', r'\1"*"', text)
    kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE))
    for name in [name for name, kind in kinds.items() if kind == "histogram"]:
        kinds |= {f"{name}_{part}": "histogram" for part in ("bucket", "sum", "count")}
    return {name + labels: kinds[name] for name, labels in re.findall(r"^(\w+)(\{.*?\})? ", text, re.MULTILINE)}


def request_fields(address, method, path, body):
    """{name: JSON type} of the request fields that an endpoint parses, detected by a 400 for a wrongly typed value."""
    wrong = {name: [] if isinstance(value, dict) else {} for name, value in body.items()}
    refused = [name for name in body if ask(address, method, path, body | {name: wrong[name]})[0].status == 400]
    return {name: kind_of(body[name]) for name in refused}


def declared_in(api):
    """{field path: JSON type} of the requests and responses that an OpenAPI document declares."""

    def fields(schema, field):
        schema = api["components"]["schemas"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
        kinds = [variant.get("type", "object") for variant in schema.get("anyOf", [schema])]
        found = {field: joined(*("|".join(kind) if isinstance(kind, list) else kind for kind in kinds))}
        for name, inner in schema.get("properties", {}).items():
            found |= fields(inner, f"{field}.{name}")
        return found | (fields(schema["items"], f"{field}[]") if "items" in schema else {})

    found = {}
    for path, operations in api["paths"].items():
        for method, operation in operations.items():
            parts = {"answer": operation["responses"]["200"], "request": operation.get("requestBody")}
            for name, part in parts.items():
                if part:
                    schema = part["content"]["application/json"]["schema"]
                    found |= fields(schema, f"{name} of {method.upper()} {path}")
    return found
