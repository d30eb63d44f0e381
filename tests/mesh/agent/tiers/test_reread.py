"""``doctor --answers`` has an agent replace chunks in memory by their copies on disk. Nothing else may change."""

import pytest

from kvmesh.tools.answers.transfer import pass_through_disk
from tests.mesh.agent.tiers.support import SPACE, Node, chain
from tests.support import content
from tests.transport.ends import LONG_S


def test_full_memory_keeps_all_chunks_with_their_bytes_and_labels(agents):
    node = Node(agents, memory=8)
    others, document = chain(1), chain(2)
    content.put(node.mesh, SPACE, others)
    node.mesh.put(SPACE, {key: content.fill(key) for key in document}, label="x")

    assert pass_through_disk(node.mesh, [(SPACE, document)])

    assert node.mesh.stats()["disk"]["read"] == len(document)
    assert {chunk["tier"] for chunk in node.mesh.inspect(others + document)["chunks"]} == {"ram"}
    assert content.get(node.mesh, SPACE, document, LONG_S)[0] == len(document)
    assert node.mesh.purge(label="x")["complete"]
    assert (node.count(document), node.count(others)) == (0, len(others))


@pytest.mark.parametrize("case", ["no disk", "not written", "pinned"])
@pytest.mark.usefixtures("without_free_space")
def test_chunks_that_cannot_be_reread_stay_in_memory(agents, case):
    node = Node(agents, disks=() if case == "no disk" else (64,), disk_write="asked")
    document = chain(1)
    content.put(node.mesh, SPACE, document)
    if case == "pinned":
        node.mesh.pin(document)

    assert not pass_through_disk(node.mesh, [(SPACE, document)])

    assert {chunk["tier"] for chunk in node.mesh.inspect(document)["chunks"]} == {"ram"}
    assert node.agent.disk.stats()["written"] == (len(document) if case == "pinned" else 0)
