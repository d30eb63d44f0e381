"""What ``kvmesh explain`` predicts for a `LongEngine`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from kvmesh.cli.explain import predict
from kvmesh.cli.prompts import TokenizedPrompt
from kvmesh.client.mesh import Mesh
from kvmesh.protocol.queries import LoadQuery
from kvmesh.protocol.responses.explain import ExplainResponse
from tests.support.long_engine import LongEngine
from tests.support.waiting import wait_until


def explained(mesh: Mesh, engine: LongEngine, prompt: Sequence[int]) -> ExplainResponse:
    """Wait until the agent has the idle engine's current `load_terms`, and return its prediction for the prompt."""

    def is_reported() -> bool:
        terms = [relayed["report"].get("load_terms") for relayed in mesh._ask(LoadQuery()).get("reports", ())]
        return msgspec.to_builtins(engine.planner._rate.terms()) in terms

    wait_until(is_reported, 20, "the agent has the engine's report")
    return predict(mesh, TokenizedPrompt(engine.spaces[0, 0], list(prompt), "the prompt", ""))
