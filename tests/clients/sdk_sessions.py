"""Runs a tool-calling conversation through the OpenAI or Anthropic SDK. Usage:
``python sdk_sessions.py chat|responses|messages URL KEY TASK…``."""

import json
import sys
from pathlib import Path

import anthropic
import openai

SYSTEM = sys.argv[1] + Path("file9.txt").read_text() * 4
"""The system prompt. It starts with the API's name, so that sessions of different APIs share no cached prefix."""
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
TOOL = {"name": "read", "description": "Read a file."}


def read(arguments):
    return Path(arguments["path"]).read_text()


def chat(url, key, tasks):
    client = openai.OpenAI(base_url=f"{url}/v1", api_key=key)
    messages = [{"role": "system", "content": SYSTEM}]
    tools = [{"type": "function", "function": TOOL | {"parameters": SCHEMA}}]

    for task in tasks:
        messages.append({"role": "user", "content": task})
        while True:
            answer = client.chat.completions.create(model="m", messages=messages, tools=tools).choices[0].message
            messages.append(answer)
            if not answer.tool_calls:
                break
            for call in answer.tool_calls:
                result = read(json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})


def responses(url, key, tasks):
    client = openai.OpenAI(base_url=f"{url}/v1", api_key=key)
    items = []
    tools = [{"type": "function", **TOOL, "parameters": SCHEMA}]

    for task in tasks:
        items.append({"role": "user", "content": task})
        while True:
            output = client.responses.create(model="m", instructions=SYSTEM, input=items, tools=tools).output
            items += output
            if not (calls := [item for item in output if item.type == "function_call"]):
                break
            for call in calls:
                result = read(json.loads(call.arguments))
                items.append({"type": "function_call_output", "call_id": call.call_id, "output": result})


def messages(url, key, tasks):
    client = anthropic.Anthropic(base_url=url, auth_token=key)
    history = []
    tools = [TOOL | {"input_schema": SCHEMA}]

    for task in tasks:
        history.append({"role": "user", "content": task})
        while True:
            answer = client.messages.create(model="m", max_tokens=999, system=SYSTEM, messages=history, tools=tools)
            history.append({"role": "assistant", "content": answer.content})
            if not (calls := [block for block in answer.content if block.type == "tool_use"]):
                break
            results = [{"type": "tool_result", "tool_use_id": call.id, "content": read(call.input)} for call in calls]
            history.append({"role": "user", "content": results})


if __name__ == "__main__":
    api, url, key, *tasks = sys.argv[1:]
    {"chat": chat, "responses": responses, "messages": messages}[api](url, key, tasks)
