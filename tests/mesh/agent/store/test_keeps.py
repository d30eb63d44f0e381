"""Retention hints (`keep`) and labels: in the store alone, and end to end from a client to the cluster queries."""

from __future__ import annotations

import time

import pytest

import kvmesh
from kvmesh.agent.provenance.display_names import DisplayNames
from kvmesh.agent.store import awaited
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from kvmesh.protocol.messages import ReserveRefusal
from tests.support.agents import LocalAgents
from tests.support.chunks import SPACE, put
from tests.support.waiting import wait_until

PAGE = 4096


class Memory:
    """A store with a given number of pages, whose chunks are named by letters."""

    def __init__(self, pages: int, **more: float) -> None:
        self.evicted: list[str] = []
        self.store = Store(
            pages * PAGE,
            on_admit=lambda _: None,
            on_evict=lambda chunk: self.evicted.append(chunk.key.decode()),
            **more,
        )
        self.store.add_owner("w")

    def put(self, chain: str) -> None:
        """Store a chain with one chunk for each letter."""
        self.store.touch(keys(chain))
        for index, key in enumerate(chain):
            self.store.reserve("w", key.encode(), b"", PAGE, parent=chain[:index][-1:].encode())
        for key in chain:
            self.store.commit("w", key.encode(), 0)
        self.store.touch(keys(chain))

    def held(self, chain: str) -> str:
        return "".join(key for key in chain if self.store.get(key.encode()))

    def keep(self, chain: str, until_s: float = 100.0, *, until_used: bool = False, label: str = "") -> int:
        return self.store.retention.keep(keys(chain), Keep(until_s, until_used, label))


def keys(chain: str) -> list[bytes]:
    return [key.encode() for key in chain]


def test_retained_chunks_are_evicted_last() -> None:
    memory = Memory(8)
    memory.put("abc")
    assert memory.keep("abcx") == 3
    for other in ("defgh", "ijklm", "nopqr"):
        memory.put(other)
    assert memory.held("abc") == "abc"
    assert memory.store.stats().kept_bytes == 3 * PAGE


def test_retention_expires_at_its_deadline() -> None:
    memory = Memory(8)
    memory.put("abc")
    memory.keep("abc", until_s=10.0)
    memory.store.retention.sweep(9.9)
    assert memory.store.stats().kept_chunks == 3
    memory.store.retention.sweep(10.0)
    assert memory.store.stats().kept_chunks == 0
    for other in ("defgh", "ijklm"):
        memory.put(other)
    assert memory.held("abc") == ""


def test_lru_chunks_lose_retention_when_the_retention_budget_is_exceeded() -> None:
    memory = Memory(8)
    memory.put("abc")
    memory.put("de")
    memory.keep("abc")
    memory.keep("de")
    stats = memory.store.stats()
    assert (stats.kept_chunks, stats.keeps_given_up) == (4, 1)
    memory.put("fgh")
    memory.put("ijkl")
    assert memory.held("abcde") == "abde", "of one chain the end goes first"


def test_retaining_everything_gives_the_plain_eviction_order() -> None:
    kept, plain = Memory(8), Memory(8)
    for number in range(40):
        chain = chr(200 + 3 * number) + chr(201 + 3 * number) + chr(202 + 3 * number)
        for memory in (kept, plain):
            memory.put(chain)
        kept.keep(chain)
        assert kept.held(chain) == plain.held(chain) == chain


def test_put_never_fails_because_of_retained_chunks() -> None:
    memory = Memory(8, keep_share=1.0)
    memory.put("abcdefgh")
    assert memory.keep("abcdefgh") == 8
    memory.put("ijklmnop")
    assert memory.held("ijklmnop") == "ijklmnop"
    assert memory.store.stats().refused == 0


def test_pinned_and_leased_chunks_stay_when_retained_ones_are_evicted() -> None:
    memory = Memory(4, keep_share=1.0)
    memory.put("ab")
    memory.put("cd")
    memory.keep("abcd")
    memory.store.retention.prolong([b"a"], pinned=True)
    memory.store.retention.prolong([b"b"], pinned=True)
    memory.put("xy")
    assert memory.held("abcdxy") == "abxy"
    assert memory.store.stats().refused == 0


def test_reuse_ends_until_used_retention_but_not_timed_retention() -> None:
    memory = Memory(8)
    memory.put("abcd")
    memory.keep("ab")
    memory.keep("abcd", until_used=True)
    memory.store.retention.used(keys("abcdef"))
    assert memory.store.stats().kept_chunks == 2
    memory.store.retention.unpin([b"a"])
    memory.store.retention.unpin([b"b"])
    assert memory.store.stats().kept_for == {}


@pytest.mark.parametrize("is_kept", [False, True], ids=["copied", "kept"])
def test_new_chunk_never_evicts_its_prefix(is_kept: bool) -> None:
    memory = Memory(8)
    memory.put("wxyz" if is_kept else "abcdefgh")
    if is_kept:
        for key in keys("wxyz"):
            memory.store.retention.prolong([key], pinned=True)
        memory.put("abcd")
        memory.keep("abcd")
    else:
        assert memory.store.begin_copy(b"h") is not None
    last = b"d" if is_kept else b"h"
    for new in (b"i", b"j", b"k"):
        memory.store.touch([new, last])
        assert memory.store.reserve("w", new, b"", PAGE, parent=last) == ReserveRefusal.FULL
    assert memory.evicted == []


def test_retention_is_not_dropped_if_that_would_free_no_space() -> None:
    memory = Memory(8)
    memory.put("wxyz")
    for key in keys("wxyz"):
        memory.store.retention.prolong([key], pinned=True)
    memory.put("abcd")
    memory.keep("abcd")
    for new in (b"i", b"j"):
        assert memory.store.reserve("w", new, b"", PAGE, parent=b"d") == ReserveRefusal.FULL
    assert memory.store.stats().kept_chunks == 4


def test_appending_chunks_does_not_traverse_the_long_prefix_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    memory, many = Memory(400), "".join(chr(300 + number) for number in range(600))
    memory.put(many[:200])
    memory.put(many[400:600])
    touched: list[bytes] = []
    touch = memory.store.order.used
    monkeypatch.setattr(memory.store.order, "used", lambda found: (touched.extend(found), touch(found)))
    for index in range(200, 300):
        parent = many[index - 1].encode()
        assert memory.store.reserve("w", many[index].encode(), b"", PAGE, parent=parent) >= 0
    assert len(touched) <= 1
    assert memory.held(many[:200]) == many[:200]


def test_extending_a_chain_evicts_another_chain_instead_of_its_own_prefix() -> None:
    memory = Memory(4)
    memory.put("ab")
    memory.put("xy")
    assert memory.store.reserve("w", b"c", b"", PAGE, parent=b"b") >= 0, "b was the coldest"
    assert memory.evicted == ["y"]


def test_label_lookup_terminates_when_parent_keys_form_a_cycle() -> None:
    memory = Memory(4)
    memory.put("ab")
    memory.store.retention.delete({b"a"})
    memory.store.reserve("w", b"a", b"", PAGE, parent=b"b")
    memory.store.commit("w", b"a", 0)
    assert DisplayNames(memory.store).of([b"a"]) == [""]


def test_label_lookup_visits_each_chunk_of_a_long_prompt_once(monkeypatch: pytest.MonkeyPatch) -> None:
    memory, many = Memory(200), "".join(chr(300 + number) for number in range(200))
    memory.put(many)
    labels, looks, get = DisplayNames(memory.store), [], memory.store.get
    labels.tell(keys(many[:2]), "one")
    monkeypatch.setattr(memory.store, "get", lambda key: looks.append(key) or get(key))
    assert labels.of([*keys(many), b"unknown"]) == ["one"] * 200 + [""]
    assert len(looks) <= 200


def test_eviction_search_does_not_revisit_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    memory, many = Memory(400), "".join(chr(300 + number) for number in range(400))
    for start in range(0, 400, 40):
        memory.put(many[start : start + 40])
        if start < 200:
            for name in many[start : start + 40]:
                memory.store.retention.prolong([name.encode()], pinned=True)
        else:
            memory.keep(many[start : start + 40])
    touched: list[bytes] = []
    touch = memory.store.order.used
    monkeypatch.setattr(memory.store.order, "used", lambda found: (touched.extend(found), touch(found)))
    assert memory.store.reserve("w", b"new", b"", PAGE) >= 0
    assert len(touched) <= 20, "one for each prompt"


def test_eviction_traverses_a_long_chain_once_even_if_its_prefix_is_coldest(monkeypatch: pytest.MonkeyPatch) -> None:
    """The prefix can be the coldest part on a disk, where the start of a prompt may be written first."""
    memory, many = Memory(200), "".join(chr(300 + number) for number in range(199))
    for index, name in enumerate(many):
        memory.store.reserve("w", name.encode(), b"", PAGE, parent=many[:index][-1:].encode(), pinned=True)
        memory.store.commit("w", name.encode(), 0)
    memory.put("a")
    walks: list[list[bytes]] = []
    touch = memory.store.order.used
    monkeypatch.setattr(
        memory.store.order, "used", lambda found, **how: (walks.append(list(found)), touch(found, **how))
    )
    assert memory.store.reserve("w", b"b", b"", PAGE) >= 0
    assert memory.evicted == ["a"]
    assert len(walks) <= 1, "and not one for each chunk"
    for name in many:
        memory.store.retention.unpin([name.encode()])
    memory.put("d")
    assert memory.evicted == ["a", many[-1]], "its end is the first to go now"


def test_deleting_a_retained_chunk_reduces_its_labels_retained_bytes() -> None:
    memory = Memory(8)
    memory.put("abc")
    memory.keep("abc", label="tool")
    assert memory.store.stats().kept_for == {"tool": 3 * PAGE}
    memory.store.retention.delete({b"c"})
    assert memory.store.stats().kept_for == {"tool": 2 * PAGE}


def test_labels_cover_chains_but_not_shared_prefixes() -> None:
    memory = Memory(20)
    for document in ("sabc", "sdef"):
        memory.put(document)
    labels = DisplayNames(memory.store)
    labels.tell(keys("sabc"), "one")
    memory.put("sabcq")
    assert labels.of(keys("abcq")) == ["one"] * 4
    labels.tell(keys("sdef"), "two")
    assert labels.of(keys("scf")) == ["", "one", "two"], "both begin with the first chunk"
    labels.tell(keys("s"), "system")
    labels.tell(keys("sdef"), "three")
    assert labels.of(keys("sdf")) == ["system", "three", "three"]
    assert labels.of_prompt(keys("sdefxyz")) == "three"
    assert labels.of([b"unknown"]) == [labels.of_prompt(keys("xyz"))] == [""]


# --- through an agent ------------------------------------------------------------------------------------------------
ROOM = 8 * SPACE.chunk_bytes


def chain(number: int, chunks: int = 3) -> list[bytes]:
    return SPACE.chain([number, *range(chunks * SPACE.chunk_tokens - 1)])


def test_client_can_retain_a_chain_with_a_timed_pin_and_release_it(agents: LocalAgents) -> None:
    agents.start("a", memory=ROOM)
    mesh = agents.mesh("a")
    put(mesh, SPACE, chain(1))
    assert mesh.pin(chain(1), keep_s=60, label="handbook") == 3
    for number in range(2, 8):
        put(mesh, SPACE, chain(number))
    assert mesh.lookup(SPACE, chain(1)).chunks == 3
    (node,) = mesh.top()["nodes"]
    assert node["kept_for"] == {"handbook": 3 * SPACE.chunk_bytes}
    with mesh.get(SPACE, chain(1)) as hit:
        assert hit.count == 3
    assert mesh.stats()["store"]["kept_chunks"] == 3, "this was no end of a request"
    assert mesh.unpin(chain(1)) == 3
    assert mesh.stats()["store"]["kept_chunks"] == 0


def test_retention_hint_applies_to_chunks_still_being_saved(agents: LocalAgents) -> None:
    agents.start("a", memory=ROOM)
    mesh = agents.mesh("a")
    assert mesh.keep(chain(1), 60, until_used=True) == 0
    assert mesh.keep(chain(2), 0) == 0
    put(mesh, SPACE, chain(1))
    put(mesh, SPACE, chain(2))
    wait_until(lambda: mesh.stats()["store"]["kept_chunks"] == 3, 10, "the chunks are kept")
    put(mesh, SPACE, chain(3))
    assert [mesh.lookup(SPACE, chain(number)).chunks for number in (1, 2, 3)] == [3, 2, 3], "the second is over"
    assert mesh.lookup(SPACE, chain(1), decides=True).chunks == 3
    assert mesh.stats()["store"]["kept_chunks"] == 0, "the next turn is there"


def test_finished_chain_is_evicted_first_except_shared_prefix(agents: LocalAgents) -> None:
    agents.start("a", memory=ROOM)
    mesh, front = agents.mesh("a"), [0] * 2 * SPACE.chunk_tokens
    over, other = (SPACE.chain([*front, *[number] * 2 * SPACE.chunk_tokens]) for number in (1, 2))
    for prompt in (chain(9, 2), other, over):
        mesh.put(SPACE, dict.fromkeys(prompt, lambda view: view.zero_()))
    mesh.keep(over, 0)
    for number, left in ((3, 3), (4, 2)):
        put(mesh, SPACE, chain(number, 1))
        assert [mesh.lookup(SPACE, prompt).chunks for prompt in (chain(9, 2), other, over)] == [2, 4, left]
    mesh.keep(other, 60)
    mesh.keep(other, 0)
    put(mesh, SPACE, chain(5, 1))
    assert mesh.lookup(SPACE, other).chunks == 4, "somebody else has it kept"


def test_pending_retention_hints_are_bounded(agents: LocalAgents, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(awaited, "AWAITED_MAX", 6)
    a = agents.start("a", memory=ROOM)
    for number in range(20):
        agents.mesh("a").keep(chain(number), number % 2 * 60)
    assert list(a.held._hints.awaited) == [*chain(18), *chain(19)]


def test_retention_hint_applies_to_chunks_stored_after_the_hint(agents: LocalAgents) -> None:
    agents.start("a", memory=ROOM)
    mesh = agents.mesh("a")
    put(mesh, SPACE, chain(1)[:1])
    assert mesh.keep(chain(1), 60, until_used=True) == 1
    assert mesh.lookup(SPACE, chain(1), decides=True).chunks == 1
    assert mesh.put(SPACE, dict.fromkeys(chain(1), lambda view: view.zero_())).stored == 2
    wait_until(lambda: mesh.stats()["store"]["kept_chunks"], 10, "the late chunks are kept")
    assert mesh.stats()["store"]["kept_chunks"] == 2, "the first one was used"


def test_longest_pending_retention_hint_wins_when_the_chunks_are_stored(agents: LocalAgents) -> None:
    a = agents.start("a", memory=ROOM)
    mesh = agents.mesh("a")
    for keep_s, until_used in ((60, True), (3600, False), (30, True)):
        assert mesh.keep(chain(1), keep_s, until_used=until_used) == 0
    put(mesh, SPACE, chain(1))
    wait_until(lambda: mesh.stats()["store"]["kept_chunks"] == 3, 10, "they are kept")
    keep = agents.do(lambda: a.store.retention.kept[chain(1)[0]])
    assert keep.until_s > time.monotonic() + 1000
    assert not keep.until_used


@pytest.mark.virtual_time
def test_pending_retention_hint_expires_if_its_chunks_never_arrive(agents: LocalAgents) -> None:
    a = agents.start("a", memory=ROOM)
    assert agents.mesh("a").keep(chain(1), 60) == 0
    assert len(a.held._hints.awaited) == 3
    agents.advance(awaited.AWAITED_S + 2)
    assert not a.held._hints.awaited


@pytest.mark.parametrize("end", ["unpin", "delete", "over"])
def test_cancelled_retention_hint_does_not_apply_to_chunks_stored_later(agents: LocalAgents, end: str) -> None:
    agents.start("a", memory=ROOM)
    mesh = agents.mesh("a")
    assert mesh.keep(chain(1), 60) == mesh.keep(chain(2), 60) == 0
    {"unpin": mesh.unpin, "delete": mesh.delete, "over": lambda keys: mesh.keep(keys, 0)}[end](chain(1))
    for number in (1, 2):
        put(mesh, SPACE, chain(number))
    wait_until(lambda: mesh.stats()["store"]["kept_chunks"], 10, "the others are kept")
    assert mesh.stats()["store"]["kept_chunks"] == 3


@pytest.mark.parametrize("wrong", [{"keep_s": -1}, {"keep_s": float("nan")}, {"keep_s": "60"}, {"label": "x" * 101}])
def test_pin_rejects_invalid_keep_time_or_label(agents: LocalAgents, wrong: dict[str, object]) -> None:
    agents.start("a")
    with pytest.raises(kvmesh.KVMeshError, match=r"use (seconds|a string)"):
        agents.mesh("a").pin(chain(1), **wrong)


def test_explain_and_inspect_show_the_label_of_a_prefix(agents: LocalAgents) -> None:
    a, _ = agents.start("a"), agents.start("b", join=("a",))
    agents.wait_alive(a, "b")
    mesh = agents.mesh("a")
    mesh.put(SPACE, dict.fromkeys(chain(1), lambda view: view.zero_()), label="handbook 2026")
    mesh.put(SPACE, dict.fromkeys(chain(1, 4), lambda view: view.zero_()))
    with mesh.get(SPACE, chain(1, 4), prefill_tokens_per_s=1.0) as hit:
        assert hit.count == 4
    assert mesh.explain(SPACE, chain(1, 5))["label"] == "handbook 2026"
    chunks = mesh.inspect(label="handbook 2026")["chunks"]
    assert [(row["tier"], row["reads"], row["recipe"]) for row in chunks] == [("ram", 1, None)] * 3
    assert chunks[0]["maker"].startswith("process ")
    assert chunks[0]["saved_s"] == SPACE.chunk_tokens
    assert [row["tier"] for row in mesh.inspect(chain(1, 5))["chunks"]] == ["ram"] * 4 + [None]
    assert mesh.map()["labels"] == [{"label": "handbook 2026", "chunks": 3, "held": 3}]
    (prefix,) = agents.mesh("b").top()["prefixes"]
    assert prefix["label"] == "handbook 2026"
