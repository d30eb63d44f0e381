"""A chunk that a peer has fetched is evicted before older chunks.

This applies only while the peer holds a copy and nothing on this node needs the chunk.
"""

from collections import defaultdict

import pytest

from kvmesh.agent.store.duplicates import READ_PAUSE_S, READER_SHOWS_S
from kvmesh.agent.store.eviction import Eviction
from kvmesh.agent.store.retention import Keep
from kvmesh.agent.store.store import Store
from tests.mesh.agent.store.recorder import PAGE, SPACE, key

OLD, CHAIN = [1, 2, 3], [11, 12, 13]


class Node:
    """A store that was filled with `OLD`, and then `CHAIN`."""

    def __init__(self, pages=6):
        self.now, self.holders, self.evicted = 0.0, defaultdict(int), []
        self.order = Eviction(lambda: self.now, self.holders.__getitem__)
        self.store = Store(pages * PAGE, on_admit=lambda _: None, on_evict=self.evicted.append, order=self.order)
        self.store.add_owner("me")
        self.put(OLD)
        self.put(CHAIN)

    def put(self, chain, parent=0):
        self.now += 1
        for before, number in zip([parent, *chain], chain, strict=False):
            assert self.store.reserve("me", key(number), SPACE, PAGE, parent=key(before)) >= 0
            self.store.commit("me", key(number), 0)
        self.store.touch(map(key, chain))

    def read(self, chain, *, reader_has=CHAIN):
        self.now += 1
        for number in chain:
            self.order.duplicates.read_by_peer(key(number))
        for number in reader_has:
            self.holders[key(number)] |= 2

    def next_victims(self, count=3):
        self.put(list(range(100, 100 + count)))
        numbers = {key(number): number for number in range(100)}
        return [numbers[chunk.key] for chunk in self.evicted]


@pytest.mark.parametrize("read", [CHAIN, CHAIN[:1], CHAIN[2:]], ids=["all", "its share", "what it lacked"])
def test_chain_fetched_by_peer_is_evicted_first_from_its_end(read):
    node = Node()
    node.read(read)
    assert node.next_victims(4) == [13, 12, 11, 3]
    assert node.order.duplicates.evicted == 3


def test_chain_stays_a_duplicate_if_it_moves_on_and_returns_to_its_first_reader():
    node = Node()
    node.read(CHAIN)
    node.read(CHAIN, reader_has=[])  # the second reader has evicted its copy again

    assert node.next_victims(4) == [13, 12, 11, 3]


def test_chain_stays_a_duplicate_if_it_returns_to_a_node_that_had_kept_its_prefix():
    node = Node()
    first_home = 4
    node.holders.update(dict.fromkeys(map(key, CHAIN[:2]), first_home))
    node.read(CHAIN)
    node.holders[key(13)] |= first_home
    node.put([50])

    node.holders.update(dict.fromkeys(map(key, CHAIN), first_home))  # the reader has evicted its copy

    assert node.next_victims() == [13, 12, 11, 3]


@pytest.mark.parametrize(("lacking", "victims"), [(1, [18, 17, 16]), (4, [3, 2, 1])], ids=["a tail", "half of it"])
def test_chain_is_a_duplicate_only_if_the_end_that_its_reader_has_evicted_is_short(lacking, victims):
    chain = list(range(11, 19))
    node = Node(pages=11)
    node.put(chain[3:], parent=13)
    node.read(chain, reader_has=chain[:-lacking])
    node.now += READ_PAUSE_S

    assert node.next_victims() == victims


@pytest.mark.parametrize(
    "needs_it",
    [
        lambda node: node.store.touch(map(key, CHAIN)),
        lambda node: (
            node.store.lease_all("me", list(map(key, CHAIN)), 0),
            node.store.drop_owner("me"),
            node.store.add_owner("me"),
        ),
        lambda node: node.store.lease("me", key(13), 0),
        lambda node: node.store.retention.prolong([key(13)], pinned=True),
        lambda node: node.store.retention.keep([key(13)], Keep(1e9)),
        lambda node: node.holders.clear(),
        lambda node: node.order.duplicates.forget_readers(),
    ],
    ids=["used again", "read again", "leased", "pinned", "kept", "the reader is gone", "the reader drains"],
)
def test_duplicate_is_not_evicted_early_if_needed_locally_or_the_last_copy(needs_it):
    node = Node()
    node.read(CHAIN)
    needs_it(node)
    assert node.next_victims() == [3, 2, 1]


def test_duplicate_prefix_shared_with_another_chain_is_not_evicted_early():
    node = Node(pages=7)
    node.put([21], parent=11)
    node.read(CHAIN)
    assert node.next_victims() == [13, 12, 3]


def test_prefix_is_not_evicted_early_if_the_reader_lacks_its_continuation():
    node = Node()
    node.read(CHAIN[:2], reader_has=CHAIN[:2])
    assert node.next_victims() == [3, 2, 1]


def test_duplicate_prefix_of_a_new_chunk_is_not_evicted():
    node = Node()
    node.read(CHAIN)
    node.put([14], parent=13)
    assert [chunk.key for chunk in node.evicted] == [key(3)]


def test_chunk_is_not_evicted_early_unless_the_fetching_peer_itself_holds_it():
    node = Node()
    node.holders.update(dict.fromkeys(map(key, CHAIN), 4))
    node.read(CHAIN, reader_has=[])  # the peer has read only slices, or has died
    assert node.next_victims() == [3, 2, 1]


@pytest.mark.parametrize(("after_s", "victim"), [(1, 13), (READER_SHOWS_S + 1, 2)])
def test_duplicate_is_evicted_early_only_if_the_peers_copy_is_indexed_in_time(after_s, victim):
    node = Node()
    node.read(CHAIN, reader_has=[])
    node.now += after_s
    node.put([50])
    node.holders[key(13)] = 2
    assert node.next_victims(1) == [3, victim]


@pytest.mark.parametrize(("after_s", "branch", "victim"), [(0, [31], 3), (2, [31], 31), (2, [31, 32], 3)])
def test_short_branch_goes_with_its_duplicate_once_the_reader_has_stopped(after_s, branch, victim):
    node = Node(pages=7 + len(branch))
    node.put([14, *branch], parent=13)
    node.read([*CHAIN, 14], reader_has=[*CHAIN, 14])
    node.now += after_s
    assert node.next_victims(1) == [victim]


def test_move_of_one_conversation_does_not_evict_another_that_the_reader_also_has():
    node = Node(pages=7)
    node.put([21], parent=11)
    node.read(CHAIN[1:], reader_has=[*CHAIN, 21])
    assert node.next_victims() == [13, 12, 3]
