"""`inspect` of labels and chains that have more chunks than one response holds."""

import asyncio

import pytest

from kvmesh.agent.store.store import Store
from kvmesh.protocol.queries.views import INSPECTED_MAX
from tests.mesh.agent.tiers.support import SPACE, chain
from tests.support import content

pytestmark = pytest.mark.slow  # thousands of chunks

MANY = 50_000
"""Their rows exceed a frame, even if the node holds none."""


def absent_keys():
    return [number.to_bytes(32, "big") for number in range(MANY)]


@pytest.fixture
def held(agents):
    """The keys of the chunks with the label "manuals" that the agent a holds. It knows of `MANY` more."""
    agent = agents.start("a")
    agents.do(lambda: agent.held.provenance.add_unconfirmed("manuals", absent_keys()))

    mesh = agents.mesh("a")
    keys = chain(0, 6)
    content.put(mesh, SPACE, keys)
    mesh.keep(keys, None, label="manuals")
    mesh.pin(keys[:2])
    mesh.keep(keys[:3], 60)
    return keys


def test_large_label_has_totals_and_lists_the_held_chunks_first(agents, held):
    document = agents.mesh("a").inspect(label="manuals")

    sizes = {"chunks": MANY + 6, "held": 6, "bytes": 6 * SPACE.chunk_bytes}
    kept = sum(row.get("kept", False) for row in document["chunks"])
    assert document["totals"] == sizes | {"in_memory": 6, "pinned": 2, "kept": kept}
    assert kept
    assert len(document["chunks"]) == INSPECTED_MAX
    assert {row["key"] for row in document["chunks"][:6]} == {key.hex() for key in held}


@pytest.mark.usefixtures("held")
def test_agent_does_other_work_while_it_inspects_a_large_label(agents, monkeypatch):
    get = Store.get
    looked_at = [0]
    """How many chunks were looked at in each turn of the event loop."""

    def counted_get(self, key):
        if not looked_at[-1]:
            asyncio.get_running_loop().call_soon(looked_at.append, 0)
        looked_at[-1] += 1
        return get(self, key)

    monkeypatch.setattr(Store, "get", counted_get)
    agents.mesh("a").inspect(label="manuals")

    assert sum(looked_at) > MANY
    assert max(looked_at) < MANY / 10


@pytest.mark.long
def test_long_chain_gets_a_row_for_each_chunk(agents, held):
    keys = absent_keys() + held[:3]
    mesh = agents.mesh("a")

    assert [row["key"] for row in mesh.inspect(keys)["chunks"]] == [key.hex() for key in keys]
    assert mesh.count_retained(keys) == 3
