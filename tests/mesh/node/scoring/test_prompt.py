"""The router computes a prompt's chunk keys in the namespace that an engine serves."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvmesh.keys import descriptions
from kvmesh.keys.namespace import salted
from kvmesh.node.scoring.prompt import InferenceRequest, description_of, prompt_of
from tests.support.chunks import SPACE, range_of

TOKENS = range_of(0, SPACE.chunk_tokens)
CHAT = descriptions.namespace_to_json(SPACE).decode()
TUNED = CHAT.replace('"r"', '"s"')
KEYS = SPACE.chain(TOKENS)


@pytest.mark.parametrize(
    ("model", "serves", "keys"),
    [("chat", {"chat": CHAT}, KEYS), ("chat", {"chat": CHAT, "tuned": TUNED}, KEYS), ("", {"chat": CHAT}, KEYS),
     ("", {"chat": CHAT, "alias": CHAT}, KEYS), ("", {"chat": CHAT, "tuned": TUNED}, []), ("", {}, []),
     ("unknown", {"chat": CHAT}, [])],
)  # fmt: skip
def test_namespace_is_chosen_by_model_name_or_defaults_to_the_only_one_served(
    model: str, serves: dict[str, str], keys: list[bytes]
) -> None:
    request = InferenceRequest(model, "", TOKENS)
    assert list(prompt_of(request, description_of(model, serves), len(TOKENS)).keys) == keys


def test_cache_salt_selects_a_tenant_namespace() -> None:
    prompt = prompt_of(InferenceRequest("chat", "s", TOKENS), CHAT, len(TOKENS))
    assert prompt.keys == replace(SPACE, tenant=salted("", "s")).chain(TOKENS)
