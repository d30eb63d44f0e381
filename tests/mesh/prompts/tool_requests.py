"""Tool-calling requests to ``/v1/responses`` whose conversion to a chat prompt differs between vLLM releases."""

from tests.support.sessions import SCHEMA

HELLO = {"role": "user", "content": "hi"}
GRAMMAR = {"type": "grammar", "syntax": "lark", "definition": 'start: "é"'}
PATCH = {"type": "custom", "name": "patch", "description": "Edit."}
SEARCH = {"type": "tool_search", "execution": "client"}


def function(name, **fields):
    return {"type": "function", "name": name, "description": "Größe", "parameters": SCHEMA} | fields


def namespace(*members):
    return {"type": "namespace", "name": "tasks", "description": "x", "tools": list(members)}


def with_tools(*tools):
    return {"input": [HELLO], "tools": [function("read"), *tools]}


def additional(*tools):
    return {"type": "additional_tools", "role": "developer", "tools": list(tools)}


def search(arguments, *found):
    call = {"type": "tool_search_call", "call_id": "s", "arguments": arguments}
    result = {"type": "tool_search_output", "call_id": "s", "tools": list(found)}
    return with_tools(SEARCH) | {"input": [HELLO, call, result, HELLO]}


ANY_RELEASE = {
    "deferred custom tool": with_tools(PATCH | {"format": {"type": "text"}, "defer_loading": True}),
    "custom tool in a namespace": with_tools(namespace(PATCH, function("run"))),
    "custom call in a namespace": {
        "input": [
            HELLO,
            {"type": "custom_tool_call", "call_id": "c", "namespace": "tasks", "name": "patch", "input": "é"},
            {"type": "custom_tool_call_output", "call_id": "c", "output": "done"},
        ]
    },
    "tool search": with_tools(SEARCH, function("write", defer_loading=True)),
    "tool search with a schema": with_tools(SEARCH | {"description": "Find.", "parameters": SCHEMA}),
    "hosted tool search": with_tools(SEARCH | {"execution": "server"}),
}
FROM_0_35 = {
    "additional tools": {"input": [additional(function("read"), PATCH, SEARCH), HELLO]},
    "redefined tools": {
        "tools": [function("read"), namespace(function("run"), function("stop")), function("write")],
        "input": [
            additional(function("list"), function("read", description="new")),
            HELLO,
            additional(namespace(function("wait"), function("run", description="new"))),
        ],
    },
    "search result": search(
        {"query": "é"},
        function("read"),
        function("write", strict=True, defer_loading=True, output_schema=SCHEMA, allowed_callers=["direct"]),
        function("wait", output_schema=SCHEMA) | {"async": True},
        namespace(function("run"), PATCH),
        PATCH,
        SEARCH,
    ),
    "empty search result": search('{"query":"x"}'),
}
FROM_0_36 = {
    "custom tool with a grammar": with_tools(PATCH | {"format": GRAMMAR}),
    "custom tool with only a grammar": with_tools(PATCH | {"format": GRAMMAR, "description": None}),
    "search result with a grammar": search({}, namespace(PATCH | {"format": GRAMMAR})),
}


def accepted_by(release):
    """The requests that this release of vLLM does not reject."""
    requests = dict(ANY_RELEASE)
    if release >= (0, 35):
        requests |= FROM_0_35
    if release >= (0, 36):
        requests |= FROM_0_36
    return requests
