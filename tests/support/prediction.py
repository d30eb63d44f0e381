"""Runs the cache hit prediction of ``kvmesh explain`` for a prompt on a simulated engine (`LongEngine`)."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from kvmesh.cli.explain import predict
from kvmesh.cli.flags.prompts import TokenizedPrompt
from kvmesh.client.mesh import Mesh
from kvmesh.protocol.queries.views import LoadQuery
from kvmesh.protocol.responses.explain import ExplainResponse
from tests.support.long_engine import LongEngine
from tests.support.waiting import wait_until


def explained(mesh: Mesh, engine: LongEngine, prompt: Sequence[int]) -> ExplainResponse:
    """Return the cache hit that ``kvmesh explain`` predicts for `prompt`. First waits until the idle engine has
    reported its current prefill cost and load deadline (`load_terms`) to the agent."""

    def is_reported() -> bool:
        terms = [relayed["report"].get("load_terms") for relayed in mesh._ask(LoadQuery()).get("reports", ())]
        return msgspec.to_builtins(engine.planner._rate.terms()) in terms

    wait_until(is_reported, 20, "the agent has the engine's report")
    return predict(mesh, TokenizedPrompt(engine.spaces[0, 0], list(prompt), "the prompt", ""))
