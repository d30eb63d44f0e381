"""Converts the tools of a request to ``/v1/responses`` to the functions that the model is shown, as vLLM's
``get_function_tools`` does. No I/O."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from kvmesh.prompts.body import Body
from kvmesh.prompts.content import Message, function_tool, parts_in
from kvmesh.prompts.vllm_release import CUSTOM_GRAMMARS, TOOL_SEARCH, Release

_SEARCH_DESCRIPTION: Final = "Search for tools that are not loaded yet and load the matching ones."
_SEARCH_SCHEMA: Final = {
    "type": "object",
    "properties": {"query": {"type": "string", "description": "What to search the available tools for."}},
    "required": ["query"],
}
"""vLLM's defaults for a ``tool_search`` tool."""

_LOADED_FIELDS: Final = ("name", "parameters", "type", "allowed_callers", "description", "output_schema", "async_")
"""The fields of a function in a search result, as vLLM names and orders them."""


def tools_of(request: Body, release: Release) -> list[Message]:
    """The tools for the chat template. Hosted tools, such as a web search, are not among them."""
    tools = request.tools or []
    if release >= TOOL_SEARCH:
        declarations = [item for item in parts_in(request.input) if item.get("type") == "additional_tools"]
        added = [tool for item in declarations for tool in parts_in(item.get("tools"))]
        tools = _merged(tools, added)

    functions = _functions(tools, release)
    return [function_tool(function.get("name"), function.get("parameters"), function) for function in functions]


def search_result(item: Message, release: Release) -> str:
    """The text of a ``tool_search_output`` item: one line for each function (vLLM's ``render_loaded_tools``)."""
    loaded = [tool for tool in parts_in(item.get("tools")) if tool.get("type") != "tool_search"]

    lines = []
    for function in _functions(loaded, release):
        fields = function | {"async_": function.get("async")}
        schema = {name: fields[name] for name in _LOADED_FIELDS if fields.get(name) is not None}
        lines.append(json.dumps(schema, ensure_ascii=False))
    return "\n".join(lines)


def flat_name(namespace: Any, name: Any) -> Any:
    """The name by which the model calls a tool."""
    return f"{namespace}__{name}" if namespace else name


def _functions(tools: list[Message], release: Release) -> Iterator[Message]:
    for tool in tools:
        match tool.get("type"):
            case "function":
                yield tool
            case "custom":
                yield _custom_function(tool, release)
            case "namespace":
                yield from _namespace_functions(tool, release)
            case "tool_search" if release >= TOOL_SEARCH and tool.get("execution") == "client":
                yield {
                    "name": "tool_search",
                    "description": tool.get("description") or _SEARCH_DESCRIPTION,
                    "parameters": tool.get("parameters") or _SEARCH_SCHEMA,
                }


def _namespace_functions(namespace: Message, release: Release) -> Iterator[Message]:
    shown_types = ("function", "custom") if release >= CUSTOM_GRAMMARS else ("function",)
    members = [member for member in parts_in(namespace.get("tools")) if member.get("type") in shown_types]

    for function in _functions(members, release):
        yield function | {"name": flat_name(namespace.get("name"), function.get("name"))}


def _custom_function(tool: Message, release: Release) -> Message:
    """A custom tool as a function with one string parameter. The texts are vLLM's, and are part of the prompt."""
    description = tool.get("description")
    function = {"type": "function", "name": tool.get("name"), "description": description}
    if release < CUSTOM_GRAMMARS:
        return function | {"parameters": _input_schema("The freeform text payload for this tool.")}

    function["parameters"] = _input_schema("The text payload for this tool.")
    function["defer_loading"] = tool.get("defer_loading")

    match tool.get("format"):
        case {"type": "grammar", "syntax": syntax, "definition": definition}:
            rule = f"The `input` argument must match this {syntax} grammar:\n{definition}"
            function["description"] = f"{description}\n\n{rule}" if description else rule
    return function


def _input_schema(description: str) -> Message:
    return {
        "type": "object",
        "properties": {"input": {"type": "string", "description": description}},
        "required": ["input"],
        "additionalProperties": False,
    }


def _merged(tools: list[Message], added: list[Message]) -> list[Message]:
    """Append `added` to `tools`. A redefined tool keeps its position, and a repeated namespace keeps its members."""
    if not added:
        return tools

    definitions: dict[tuple[str, str], list[Message]] = {}
    for tool in [*tools, *added]:
        identity = (str(tool.get("type")), str(tool.get("name")))
        definitions.setdefault(identity, []).append(tool)

    merged = []
    for versions in definitions.values():
        latest = versions[-1]
        if latest.get("type") == "namespace":
            members = [member for version in versions for member in parts_in(version.get("tools"))]
            latest = latest | {"tools": _merged([], members)}
        merged.append(latest)
    return merged
