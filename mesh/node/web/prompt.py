"""Resolves the namespace and chunk keys of the prompt in a request to ``/api/v1``.

The prompt may be tokens, or the body of a request for inference. Only an engine knows its tokenizer and its templates,
so the tokens come from one that serves the model (`kvmesh.prompts.tokenizing`).
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

import aiohttp
import msgspec
from aiohttp import web

from kvmesh.base.wording import counted
from kvmesh.keys import descriptions
from kvmesh.keys.namespace import Namespace
from kvmesh.keys.prompts import prompt_chain
from kvmesh.node.scoring.loads import AgentEndpoints
from kvmesh.node.scoring.prompt import description_of
from kvmesh.prompts.body import Body, first_prompt, path_of
from kvmesh.prompts.tokenizer_client import NO_TOKENS, TokenizerClient
from kvmesh.prompts.tokenizing import TokenPlan

TOKENIZE_TIMEOUT_S: Final = 2.0


class Prompt(Body):
    """A prompt: `token_ids`, or the fields of an inference request."""

    token_ids: list[Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]] | None = None
    cache_salt: str | None = None
    space: dict[str, Any] | None = None
    """The fields of a `kvmesh.Namespace`, for engines that do not report theirs."""
    label: str = ""
    """For ``inspect``: the chunks with this label, in place of a prompt."""


class ResolvedPrompt(NamedTuple):
    """A prompt's tokens, the namespace of its model, and its chunk keys with its salt."""

    space: Namespace
    token_ids: list[int]
    salt: str
    keys: list[bytes]


async def resolve_prompt(request: Prompt, body: bytes, agents: Iterable[AgentEndpoints]) -> ResolvedPrompt:
    """Return the prompt's namespace and chunk keys.

    `body`: the raw HTTP body from which `request` was decoded.
    `agents`: the responsive agents, whose engines supply the namespace and the tokenizer.
    """
    agents = list(agents)
    description = _description(request, agents)
    space = descriptions.namespace_from_json(description.encode())

    prompt = first_prompt(request.prompt)
    tokens = prompt if isinstance(prompt, list) else request.token_ids
    if tokens is None:
        engines = [url for agent in agents if description in agent.models.values() for url in agent.engines]
        tokens = await _tokenize(TokenPlan(path_of(request), request, body), engines)

    salt = request.cache_salt or ""
    _, chain = prompt_chain(space, tokens, salt)
    if chain:
        return ResolvedPrompt(space, tokens, salt, chain)
    length = counted(len(tokens), "token")
    raise web.HTTPBadRequest(text=f"the prompt has {length}, less than one chunk of {space.chunk_tokens}")


def _description(request: Prompt, agents: Iterable[AgentEndpoints]) -> str:
    """The prompt's namespace as JSON: the request's own `space`, or the one that engines report for its model."""
    if request.space:
        return msgspec.json.encode(request.space).decode()

    served = {name: space for agent in agents for name, space in agent.models.items()}
    description = description_of(request.model or "", served)
    if description:
        return description

    if not served:
        raise web.HTTPNotFound(text="no engine reports its namespace, as vLLM and SGLang do: set 'space'")
    names = ", ".join(map(repr, sorted(served)))
    if not request.model:
        raise web.HTTPBadRequest(text=f"set 'model': engines serve {names}")
    raise web.HTTPNotFound(text=f"no engine serves {request.model!r}; they serve {names}. Or set 'space'")


async def _tokenize(plan: TokenPlan, engines: Iterable[str]) -> list[int]:
    """The tokens of a text or of messages, from the first of these engines that responds."""
    if plan.is_empty:
        raise web.HTTPBadRequest(text="the prompt is missing: set 'token_ids', 'prompt' or 'messages'")

    async with aiohttp.ClientSession() as session:
        client = TokenizerClient(session, TOKENIZE_TIMEOUT_S, allow_redirects=False)
        for engine in engines:
            with suppress(*NO_TOKENS):
                tokenized = await client.tokens(engine, plan, {})
                if tokenized is not None:
                    return tokenized.token_ids
    raise web.HTTPNotFound(text="no agent has an --engine that can tokenize text: set 'token_ids'")
