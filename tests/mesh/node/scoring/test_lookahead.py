"""With a draft model, a chunk's key also covers a few tokens after the chunk (the lookahead).

Routers and commands must compute the same keys as such an engine.
"""

import json
from dataclasses import replace

import msgspec
import pytest

from kvmesh.base.errors import NamespaceError
from kvmesh.cli.entry import main
from kvmesh.engines.vllm.scheduler.lookup.chains import chain_of
from kvmesh.keys.descriptions import namespace_from_json, namespace_to_json
from kvmesh.keys.namespace import Namespace
from kvmesh.node.scoring.node_load import NodeLoad
from kvmesh.node.scoring.order import best_order
from kvmesh.node.scoring.prompt import InferenceRequest, prompt_of
from tests.mesh.agent.kv_events.tracked_cache import TOKENS, TrackedGpuCache, prompt
from tests.support.chunks import SPACE, pair, put

DRAFTED = replace(SPACE, lookahead_tokens=1)
CHAIN = DRAFTED.chain(TOKENS)


@pytest.mark.parametrize(
    ("ahead", "media", "last"),
    [(1, (), "ae419dcd98f928e7"), (1, [(5, 7, b"cat")], "eddba269e5642c30"), (3, (), "c2f3de4a3bf25f6c"),
     (3, [(5, 7, b"cat")], "b0b0a631ed9aeda0")],
)  # fmt: skip
def test_lookahead_keys_stay_stable_so_existing_disk_caches_remain_valid(ahead, media, last):
    space = Namespace("m", "r", "float32", 1, 1, 1, chunk_tokens=4, lookahead_tokens=ahead)
    chain = chain_of(space, list(range(13)), media)
    assert chain[-1].hex().startswith(last)
    assert chain_of(space, list(range(4, 13)), media, parent=chain[0], first=4) == chain[1:]


def test_chunk_gets_a_key_only_when_its_lookahead_tokens_are_present():
    assert len(CHAIN) == len(SPACE.chain(TOKENS)) - 1
    assert DRAFTED.chain([*TOKENS[:16], 7])[0] != CHAIN[0]
    assert DRAFTED.chain([7, *TOKENS[1:]])[0] != CHAIN[0]
    assert DRAFTED.chain([]) == DRAFTED.chain(TOKENS[:16]) == []
    with pytest.raises(NamespaceError, match="lookahead_tokens"):
        replace(SPACE, lookahead_tokens=-1)


def test_load_report_carries_lookahead():
    serves = {"plain": namespace_to_json(SPACE).decode(), "drafted": namespace_to_json(DRAFTED).decode()}
    sent = NodeLoad(serves=serves).encode()
    assert msgspec.json.decode(sent, type=NodeLoad).serves == serves
    assert namespace_from_json(serves["drafted"].encode()) == DRAFTED
    assert prompt_of(InferenceRequest("drafted", "", TOKENS), serves["drafted"], len(TOKENS)).keys == CHAIN


def test_chunks_reported_as_gpu_cached_use_lookahead_keys():
    engine = TrackedGpuCache({"": DRAFTED})
    assert engine.tell(prompt(0, 4)) == set()
    assert engine.tell(prompt(4, 9)) == set(CHAIN[:2])
    assert engine.tell(prompt(9, 16)) == set(CHAIN)


def test_document_order_uses_lookahead_keys():
    documents = [TOKENS[32:], TOKENS[16:32], TOKENS[:16]]

    def run_of(chain):
        return [*(key in CHAIN for key in chain), False].index(False)

    assert best_order(DRAFTED, [], documents, run_of) == ([2, 1, 0], 3)


def test_route_and_explain_find_chunks_with_lookahead(agents, tmp_path, capsys):
    _, b = pair(agents)
    put(agents.mesh("a"), DRAFTED, CHAIN)
    for name in "ab":
        agents.mesh(name).tell_load(0, 100.0, serves={"m": DRAFTED})
    agents.wait(b, lambda: b.node.discovery.map.has("a", CHAIN[-1]))
    (tmp_path / "tokens.json").write_text(json.dumps(TOKENS))
    found = {}
    for command in ("explain", "route"):
        flags = ["--tokens", str(tmp_path / "tokens.json"), "--agent", str(agents.directory / "b.sock"), "--json"]
        assert main([command, *flags]) == 0
        found[command] = json.loads(capsys.readouterr().out)
    assert (found["explain"]["found"], found["route"]["node"]) == (3, "a")
