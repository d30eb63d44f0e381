"""A purge by salt among SGLang's pages, which share one namespace: a real backend on agents with disks."""

import time
from contextlib import suppress
from dataclasses import replace

import pytest

from kvmesh.agent.store.awaited import AWAITED_S
from kvmesh.keys.label_sets import mark_in
from kvmesh.keys.prompts import prompt_chain
from kvmesh.keys.salt_marks import UNSALTED, salt_mark
from tests.mesh.agent.tiers.support import Node
from tests.mesh.engines.sglang.fixtures import attach, model
from tests.mesh.engines.sglang.scheduler import Request, Scheduler
from tests.mesh.engines.sglang.support import PAGE, host_pool

__all__ = ["attach", "model"]

pytestmark = pytest.mark.slow  # two agents with disks
PROMPT = list(range(3 * PAGE + 1))
SALTS = ("acme-secret", "other", "")
ACME = SALTS[0]


class Host(Node):
    def __init__(self, agents, attach, name, peer):
        super().__init__(agents, name, memory=64, join=(peer,) if peer in agents.entered else ())
        self.settings["join"] = (peer,)
        self.engine = Scheduler(attach(name, host_pool("page_first")))
        self.space = self.engine.storage._pools["kv"].space()

    def keys(self, salt, tokens=PROMPT):
        return prompt_chain(self.space, tokens, salt)[1]

    def pages(self):
        return [self.count(self.keys(salt)) for salt in SALTS]

    def save_unmarked(self, salt):
        """Save as the backend of 0.5.0 does."""
        self.mesh.put(self.space, dict.fromkeys(self.keys(salt), lambda _: None))

    def fetch(self, salt):
        self.wait_for_index(salt)
        with self.mesh.get(self.space, self.keys(salt), deadline_s=10) as hit:
            assert hit.count == 3

    def wait_for_index(self, salt):
        self.agents.wait_for(lambda: all(map(self.agent.held.peers.is_held, self.keys(salt))))


def files_with(text, folder):
    """Searches again if a running agent renames a temporary file meanwhile."""
    while True:
        with suppress(FileNotFoundError):
            files = [file for file in folder.rglob("*") if file.is_file()]
            return [file for file in files if text.encode() in file.read_bytes()]


@pytest.fixture
def hosts(agents, attach):
    a, b = Host(agents, attach, "a", "b"), Host(agents, attach, "b", "a")
    agents.wait_alive(a.agent, "b")
    agents.wait_alive(b.agent, "a")
    return a, b


def outcome(host, **flags):
    result = host.mesh.purge(salt=ACME, **flags)
    return result["complete"], result["chunks"], sum(node["unattributed"] for node in result["nodes"])


@pytest.mark.parametrize("unattributed", [False, True])
def test_only_the_pages_of_the_salt_are_deleted_from_peers_and_restarted_disks(agents, hosts, unattributed):
    a, b = hosts
    for salt in SALTS:
        a.engine.serve(PROMPT, salt)
        b.fetch(salt)
    b.settle()
    b.restart()
    agents.wait_alive(b.agent, "a")

    assert not files_with(ACME, agents.directory)
    assert outcome(b, dry_run=True, unattributed=unattributed) == (True, 6, 0)
    assert outcome(b, unattributed=unattributed) == (True, 6, 0)
    assert a.pages() == b.pages() == [0, 3, 3]


def test_drained_pages_keep_their_marks(hosts):
    a, b = hosts
    for salt in SALTS:
        a.engine.serve(PROMPT, salt)
    a.mesh.drain()

    assert outcome(b)[0]
    assert b.pages() == [0, 3, 3]


def test_unmarked_pages_give_exit_code_2_until_they_are_deleted(cli, hosts):
    a, _ = hosts
    a.save_unmarked(ACME)
    a.engine.serve(PROMPT, "other")
    command = ("purge", "--salt", ACME, "--yes", "--agent", a.mesh.socket)

    ran = cli(*command)
    assert (ran.code, a.pages()) == (2, [3, 3, 0])
    assert "a has 3 chunks of unknown owner" in ran.err
    assert ACME not in ran.out + ran.err

    assert (cli(*command, "--unattributed").code, a.pages()) == (0, [0, 3, 0])


def test_hit_marks_old_pages_on_all_their_holders(agents, hosts):
    a, b = hosts
    for salt in SALTS:
        a.save_unmarked(salt)
        b.wait_for_index(salt)
        assert b.engine.serve(PROMPT, salt).cached_tokens_storage == 3 * PAGE
    agents.run(b.agent.held.peers.settle())

    assert outcome(a) == (True, 6, 0)
    assert a.pages() == b.pages() == [0, 3, 3]


def test_unmarked_copy_is_deleted_if_another_node_knows_its_salt(hosts):
    a, b = hosts
    a.engine.serve(PROMPT, ACME)
    b.save_unmarked(ACME)
    assert outcome(a) == (True, 6, 0)


@pytest.mark.parametrize("passes_prefix", [True, False])
@pytest.mark.parametrize("prompt_tokens", [2, 9])
def test_pages_of_the_output_are_marked(hosts, passes_prefix, prompt_tokens):
    a, _ = hosts
    a.engine.passes_prefix = passes_prefix
    a.engine.serve(range(prompt_tokens), ACME, output=range(prompt_tokens, 5 * PAGE + 1))
    assert outcome(a) == (True, 5, 0)


def test_pages_that_are_saved_long_after_their_request_are_marked(agents, hosts):
    a, _ = hosts
    request = Request(PROMPT, ACME)
    a.engine.start(request)
    a.engine.finish(request)
    a.engine.wait_for_reports()

    agents.do(lambda: a.agent.held.sweep(time.monotonic() + 2 * AWAITED_S))
    assert not a.agent.held.retention.labels.sets
    a.engine.save(request)
    assert outcome(a) == (True, 3, 0)


def test_prefix_with_a_thousand_labels_keeps_its_exact_mark(hosts):
    a, _ = hosts
    for salt in SALTS:
        a.engine.serve(PROMPT, salt)
        for number in range(1000):
            a.agents.do(lambda salt=salt, number=number: a.agent.held.label(a.keys(salt), f"ticket {number}"))

    assert outcome(a) == (True, 3, 0)
    assert a.pages() == [0, 3, 3]


def test_another_customers_fetch_in_flight_does_not_fail_the_purge(agents, hosts):
    a, b = hosts
    a.engine.serve(PROMPT, "other")
    b.engine.serve(PROMPT)
    agents.do(lambda: b.agent.store.add_owner("fetch"))
    agents.do(lambda: b.agent.store.reserve("fetch", b.keys("other")[0], b.space.id_bytes, b.space.chunk_bytes))

    assert outcome(a) == outcome(a, unattributed=True) == (True, 0, 0)
    agents.do(lambda: b.agent.store.drop_owner("fetch"))


def test_mark_shares_its_record_with_a_retention_hint(hosts):
    a, _ = hosts
    a.engine.serve(PROMPT, hint={"keep_s": 600, "until_used": False})
    a.settle()
    a.restart()

    table = a.agent.held.retention
    assert [(mark_in(table.labels.sets[key]), table.kept[key].until_used) for key in a.keys("")] == [(1, False)] * 3


def test_marks_are_part_of_the_disk_format():
    assert (salt_mark(""), salt_mark("acme")) == (UNSALTED, 494347268)


def test_pages_whose_served_name_is_unknown_fail_a_purge_by_model(hosts):
    a, _ = hosts
    a.engine.serve(PROMPT)
    unreported = replace(a.space, model="another")
    a.mesh.put(unreported, dict.fromkeys(prompt_chain(unreported, PROMPT)[1], lambda _: None))

    result = a.mesh.purge(model=a.space.model)
    assert (result["complete"], result["chunks"]) == (False, 3)
