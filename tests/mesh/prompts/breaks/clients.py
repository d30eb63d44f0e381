"""Generates multi-turn conversations whose clients invalidate the prefix cache in known ways, such as with a timestamp
in the system prompt. Supports the Chat Completions, Messages and Responses APIs."""

import copy
from random import Random

PATHS = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
WORDS = ["cache", "node", "token", "prefix", "disk", "route", "queue", "engine", "block", "layer", "shard", "peer"]


def text(rng, words=80):
    return " ".join(rng.choices(WORDS, k=words))


def said(role, content):
    return {"role": role, "content": content}


def tool(name):
    schema = {"type": "object", "properties": {"a": {"type": "string"}, "b": {"type": "integer"}}}
    return {"type": "function", "function": {"name": name, "description": text(Random(name)), "parameters": schema}}


def edit(habit, body, turn, rng):
    """Modify the request `body` as a client with the behavior `habit` would, for example by reordering its tools.

    If the change invalidates the previous turn's cached prefix, returns the cause that kvmesh should diagnose.
    """
    messages = body["messages"]
    match habit:
        case "harmless":
            marked = {"type": "text", "text": messages[-1]["content"], "cache_control": {"type": "ephemeral"}}
            messages[-1] = {"content": [marked], "role": "user"}
            body["temperature"] = rng.random()
        case "clock":
            messages[0]["content"] = f"It is 09:{turn:02}.\n{messages[0]['content']}"
            return "system_changed"
        case "shuffled tools":
            body["tools"] = body["tools"][turn % 3 :] + body["tools"][: turn % 3]
            return "tools_reordered"
        case "shuffled schema":
            function = body["tools"][1]["function"]
            function["parameters"] = dict(sorted(function["parameters"].items(), reverse=turn % 2))
            return "tools_reordered"
        case "retrieval":
            messages[-1]["content"] = f"{text(rng, 300)}\n{messages[-1]['content']}"
            return "messages_changed" if turn > 1 else None  # turns 0 and 1 share no user message
        case "window" if turn >= 3:
            del messages[1:-5]
            return "history_truncated"
        case "new tool" | "pruning" | "fallback" | "effort" if turn >= 3:
            cause, change = {
                "new tool": ("tools_changed", {"tools": [*body["tools"], tool("new")]}),
                "pruning": ("messages_changed", {"messages": [*messages[:3], said("user", "cut"), *messages[4:]]}),
                "fallback": ("model_changed", {"model": "small"}),
                "effort": ("settings_changed", {"chat_template_kwargs": {"enable_thinking": False}}),
            }[habit]
            body |= change
            return cause if turn == 3 else None
    return None


HABITS = ("harmless", "clock", "shuffled tools", "shuffled schema", "retrieval", "window", "new tool", "pruning")
HABITS += ("fallback", "effort")


def conversation(habit, rng):
    history = [said("system", text(Random(0), 400))]
    for turn in range(6):
        history.append(said("user", "go on" if turn == 4 else text(rng)))
        body = copy.deepcopy({"model": "m", "messages": history, "tools": [*map(tool, ("read", "write", "search"))]})
        cause = edit(habit, body, turn, rng)
        yield body, cause if turn else None
        history.append(said("assistant", text(rng)))


def log(seed, habits=HABITS):
    """A request log that interleaves one conversation for each client behavior in `habits`.

    Each entry is (request body, expected cause of its prefix cache miss or None).
    """
    rng = Random(seed)
    running = [conversation(habit, rng) for habit in habits]
    return [next(turns) for turns in rng.sample(running * 6, 6 * len(running))]


def in_api(path, body):
    if path == PATHS[0]:
        return body

    rest = {name: value for name, value in body.items() if name != "messages"}
    system, *messages = body["messages"]
    functions = [entry["function"] for entry in body["tools"]]
    if path == PATHS[2]:
        tools = [{"type": "function", **function} for function in functions]
        return rest | {"instructions": system["content"], "input": messages, "tools": tools}

    blocks = [
        {"type": "text", "text": part} for part in (f"x-anthropic-billing-header: {len(messages)}", system["content"])
    ]
    tools = [
        {"name": function["name"], "description": function["description"], "input_schema": function["parameters"]}
        for function in functions
    ]
    return rest | {"system": blocks, "messages": messages, "tools": tools}
