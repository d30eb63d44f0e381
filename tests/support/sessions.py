"""Generates the request bodies of multi-turn sessions, structured like real clients' but filled with random words.

| session | as sent by | distinctive features |
|---|---|---|
| `chat` | opencode, Qwen Code, LiteLLM | earlier reasoning is sent back as ``reasoning_content`` |
| `responses` | Codex CLI | ``input_text`` parts, a developer message, tool namespaces and custom tools |
| `messages` | the anthropic SDK | each request changes a system billing header and moves ``cache_control`` |
| `completions` | benchmarks | a plain prompt that grows with each request |
"""

from random import Random

from kvmesh.prompts.body import CHAT, COMPLETIONS, MESSAGES, RESPONSES

WORDS = ("cache", "node", "token", "prefix", "disk", "route", "queue", "engine", "block", "layer", "shard", "peer")
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
RESULT_END = "(end of file)"
"""The common suffix of all tool results, as in real coding agents."""


def text(rng, words):
    return " ".join(rng.choices(WORDS, k=words))


def function(name):
    return {"name": name, "description": text(Random(name), 40), "parameters": SCHEMA}


def chat(seed=0, turns=5, words=400, model="m"):
    rng = Random(seed)
    tools = [{"type": "function", "function": function(name)} for name in ("read", "edit")]
    history = [{"role": "system", "content": text(Random(0), 200)}, {"role": "user", "content": text(rng, words)}]
    for turn in range(turns):
        yield {"model": model, "max_tokens": 1, "tools": tools, "messages": [*history]}
        call = {"id": f"c{turn}", "type": "function", "function": {"name": "read", "arguments": '{"path": "a"}'}}
        history.append({"role": "assistant", "content": "", "reasoning_content": text(rng, 20), "tool_calls": [call]})
        history.append({"role": "tool", "tool_call_id": f"c{turn}", "content": f"{text(rng, words)} {RESULT_END}"})


def responses(seed=0, turns=5, words=400, model="m"):
    def message(role, content):
        return {"type": "message", "role": role, "content": [{"type": "input_text", "text": content}]}

    rng = Random(seed)
    tools = [
        {"type": "function", "strict": False, **function("read")},
        {"type": "namespace", "name": "tasks", "description": "x", "tools": [{"type": "function", **function("run")}]},
        {"type": "custom", "name": "patch", "description": text(Random(1), 40)},
    ]
    head = {"model": model, "max_output_tokens": 1, "store": False, "instructions": text(Random(0), 200)}
    history = [message("developer", text(Random(2), 50)), message("user", text(rng, words))]
    for turn in range(turns):
        yield head | {"tools": tools, "input": [*history]}
        thought = [{"type": "reasoning_text", "text": text(rng, 20)}]
        history.append({"type": "reasoning", "id": f"rs_{turn}", "summary": [], "content": thought})

        call = {"type": "custom_tool_call", "name": "patch", "input": text(rng, 9)}
        if turn % 2:
            call = {"type": "function_call", "namespace": "tasks", "name": "run", "arguments": "{}"}
        history.append(call | {"call_id": f"c{turn}"})
        result = f"{text(rng, words)} {RESULT_END}"
        history.append({"type": f"{call['type']}_output", "call_id": f"c{turn}", "output": result})


def messages(seed=0, turns=5, words=400, model="m", *, reminds=False):
    """Yield the request bodies of a tool-calling session in Anthropic's Messages API. If `reminds` is true, a system
    message is appended after each tool result."""
    rng = Random(seed)
    tools = [
        {"name": "read", "description": text(Random(1), 40), "input_schema": SCHEMA},
        {"name": "edit", "description": text(Random(2), 40), "input_schema": SCHEMA, "strict": True},
    ]
    history = [{"role": "user", "content": [{"type": "text", "text": text(rng, words)}]}]
    for turn in range(turns):
        lines = (f"x-anthropic-billing-header: cch={turn};", text(Random(0), 200))
        system = [{"type": "text", "text": line} for line in lines]
        marked = history[-1] | {"content": [history[-1]["content"][0] | {"cache_control": {"type": "ephemeral"}}]}
        yield {"model": model, "max_tokens": 1, "system": system, "tools": tools, "messages": [*history[:-1], marked]}

        thought = {"type": "thinking", "thinking": text(rng, 20), "signature": "x"}
        call = {"type": "tool_use", "id": f"c{turn}", "name": "read", "input": {"path": "a"}}
        result = {"type": "tool_result", "tool_use_id": f"c{turn}", "content": f"{text(rng, words)} {RESULT_END}"}
        history += [{"role": "assistant", "content": [thought, call]}, {"role": "user", "content": [result]}]
        if reminds:
            history.append({"role": "system", "content": [{"type": "text", "text": text(rng, 20)}]})


def completions(seed=0, turns=5, words=400, model="m"):
    rng = Random(seed)
    prompt = text(rng, words + 200)
    for _ in range(turns):
        yield {"model": model, "max_tokens": 1, "prompt": prompt}
        prompt += " " + text(rng, words)


BY_PATH = {CHAT: chat, RESPONSES: responses, MESSAGES: messages, COMPLETIONS: completions}
