"""What may happen while leases are renewed or returned, as scripts with a clock of their own."""

import threading
from types import SimpleNamespace

import pytest

from kvmesh.base.errors import AgentUnavailableError, LeaseError
from kvmesh.client import leases as leases_module
from kvmesh.client.leases import HitLeases, LeaseRenewer, RenewalConnection

LEASE_S = 30.0
EPOCH = 1


class Connection:
    """What `HitLeases` uses of an `AgentSocket`. `returned` has the offsets of each release; empty: all."""

    welcome = SimpleNamespace(epoch=EPOCH, session=1)

    def __init__(self):
        self.users = 0
        self.returned = []
        self.on_notify = lambda: None

    def retain(self):
        self.users += 1

    def release(self):
        self.users -= 1

    def notify(self, request):
        self.returned.append(request.offsets)
        self.on_notify()


class Script:
    """A `LeaseRenewer` whose thread runs in `run`, and whose waits move the clock.

    Each renewal calls the next of `replies`. After the last one, the leases are discarded.
    """

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.thread = None
        self.threads = []
        self.replies = []
        self.asked_at = []
        self.ends = 0
        self.connection = Connection()
        self.on_lock = lambda: None
        """Called once, when the renewer is about to take its lock."""
        self._is_woken = False

        event = SimpleNamespace(wait=self._wait, set=lambda: self._wake(True), clear=lambda: self._wake(False))
        scripted = {"Event": lambda: event, "Lock": lambda: self}
        monkeypatch.setattr(leases_module, "threading", SimpleNamespace(**vars(threading) | scripted))
        monkeypatch.setattr(leases_module, "time", SimpleNamespace(monotonic=lambda: self.now))
        monkeypatch.setattr(leases_module, "supervised_thread", self._thread)

        self.renewer = LeaseRenewer(LEASE_S, self._exchange, self._end)
        self.leases = self.new_leases()

    def new_leases(self):
        leases = HitLeases(self.connection, 7, self.now + LEASE_S, self.renewer.discard)
        leases.begun = True
        return leases

    def run(self, *replies):
        self.replies = list(replies)
        self.renewer.add(self.leases)
        self.threads[-1]()

    def is_valid_at(self, now):
        self.now = now
        try:
            self.leases.check()
        except LeaseError:
            return False
        return True

    def _thread(self, _name, run):
        self.thread = SimpleNamespace(start=lambda: self.threads.append(run), join=run)
        return self.thread

    def _wake(self, is_woken):
        self._is_woken = is_woken

    def _wait(self, seconds):
        self.now += 0 if self._is_woken else seconds

    def _exchange(self, _gets):
        self.asked_at.append(self.now)
        reply = self.replies.pop(0)
        if not self.replies:
            self.renewer.discard(self.leases)
        return reply()

    def _end(self):
        self.ends += 1

    def __enter__(self):
        action, self.on_lock = self.on_lock, lambda: None
        action()

    def __exit__(self, *_):
        pass


@pytest.fixture
def script(monkeypatch):
    return Script(monkeypatch)


def renewed():
    return EPOCH, [True]


def no_reply():
    return None


# --- renewing --------------------------------------------------------------------------------------------------------
def test_slow_renewal_counts_from_its_request_as_the_agent_may(script):
    def renewed_slowly():
        script.now += 5
        return renewed()

    script.run(renewed_slowly)

    assert script.is_valid_at(script.asked_at[0] + LEASE_S - 0.1)
    assert not script.is_valid_at(script.asked_at[0] + LEASE_S)


@pytest.mark.parametrize("epoch", [EPOCH, EPOCH + 1])
def test_reply_after_the_expiry_does_not_revive_the_leases(script, epoch):
    def too_late():
        script.now = LEASE_S
        return epoch, [True]

    script.run(too_late)

    assert not script.is_valid_at(LEASE_S)


def test_leases_of_an_agent_that_has_exited_last_for_ever(script):
    script.run(lambda: (EPOCH + 1, [False]))

    assert script.is_valid_at(1e9)


@pytest.mark.parametrize("has_begun", [False, True])
def test_refusal_ends_only_leases_that_the_agent_knew_when_it_was_asked(script, has_begun):
    def refused_while_the_get_begins():
        script.leases.begun = True
        return EPOCH, [False]

    script.leases.begun = has_begun
    script.run(refused_while_the_get_begins)

    assert script.is_valid_at(script.asked_at[0]) != has_begun


def test_missing_reply_extends_nothing_and_is_retried_sooner(script):
    script.run(no_reply, renewed, no_reply)

    first, retry, regular = script.asked_at
    assert retry - first < (regular - retry) / 2
    assert script.is_valid_at(retry + LEASE_S - 0.1)
    assert not script.is_valid_at(retry + LEASE_S)


def test_leases_that_arrive_while_the_thread_is_ending_are_renewed(script):
    def add_again():
        script.replies = [renewed]
        script.renewer.add(script.leases)

    def renewed_for_the_last_time():
        script.on_lock = add_again
        return renewed()

    script.run(renewed_for_the_last_time)

    assert (len(script.asked_at), len(script.threads), script.ends) == (2, 1, 1)


def test_two_first_gets_at_once_start_one_thread(script):
    script.on_lock = lambda: script.renewer.add(script.new_leases())

    script.renewer.add(script.leases)

    assert len(script.threads) == 1


def test_leases_outlive_the_close_and_the_thread_ends_with_them_at_once(script):
    def closed():
        script.renewer.close()
        return renewed()

    script.run(closed, renewed, renewed)

    assert (len(script.asked_at), script.ends) == (3, 1)
    assert script.asked_at[1] < script.asked_at[2] == script.now


def test_finaliser_in_the_renewal_thread_may_close(script, monkeypatch):
    def closed_by_the_collector():
        script.renewer.close()
        return renewed()

    monkeypatch.setattr(leases_module.threading, "current_thread", lambda: script.thread)
    script.run(closed_by_the_collector)

    assert script.ends == 1


def test_close_after_the_last_hit_waits_for_the_thread(script):
    script.renewer.add(script.leases)
    script.leases.end([0])

    script.renewer.close()

    assert (script.ends, script.now) == (1, 0)


def test_leases_whose_thread_cannot_start_are_not_renewed_later(script, monkeypatch):
    def refuse():
        raise RuntimeError

    with monkeypatch.context() as patch:
        patch.setattr(leases_module, "supervised_thread", lambda *_: SimpleNamespace(start=refuse))
        with pytest.raises(AgentUnavailableError, match="thread limit"):
            script.renewer.add(script.new_leases())

    script.run(renewed)
    assert script.ends == 1


def test_renewal_after_a_restart_of_the_agent_reports_the_new_epoch(agents):
    def call(connection, request, _reply):
        return SimpleNamespace(lasting=[not connection.gone()] * len(request.gets))

    first = agents.start("a")
    connection = RenewalConnection(agents.directory / "a.sock", 10, call)
    try:
        assert connection.renew([(1, 1)]) == (first.epoch, [True])
        agents.stop("a")
        assert connection.renew([(1, 1)]) is None

        second = agents.start("a")
        assert connection.renew([(1, 1)]) == (second.epoch, [True])
    finally:
        connection.close()


# --- returning -------------------------------------------------------------------------------------------------------
def test_chunk_is_returned_with_its_last_view_and_the_connection_with_the_last_chunk(script):
    views = [script.leases.look_at(0), script.leases.look_at(0)]
    script.leases.look_at(1)()
    assert script.connection.returned == [], "the hit is open"

    script.leases.end([0, 1, 2])
    views[0]()
    views[0]()  # as after a failure to create the tensor
    assert (script.connection.returned, script.connection.users) == ([[1, 2]], 1)

    views[1]()
    assert (script.connection.returned, script.connection.users) == ([[1, 2], [0]], 0)


@pytest.mark.parametrize("position", range(6))
def test_view_that_the_collector_frees_during_the_close_is_returned_once(script, position):
    free_view = script.leases.look_at(1)
    positions = iter(range(100))

    class Offsets(list):
        def __iter__(self):
            for offset in super().__iter__():
                if next(positions) == position:
                    free_view()
                yield offset

    script.leases.end(Offsets([0, 1, 2]))

    assert sorted(offset for offsets in script.connection.returned for offset in offsets) == [0, 1, 2]
    assert script.connection.users == 0


def test_refusal_that_the_release_has_caused_does_not_expire_the_hit(script):
    script.connection.on_notify = lambda: script.leases.last_until(0.0)

    script.leases.end([0])

    assert script.is_valid_at(10 * LEASE_S)


def test_release_after_the_expiry_does_not_make_the_hit_valid(script):
    script.now = LEASE_S

    script.leases.end([0])

    assert not script.is_valid_at(LEASE_S)


def test_view_that_ends_while_the_other_chunks_are_returned_releases_the_connection_once(script):
    script.connection.on_notify = script.leases.look_at(0)

    script.leases.end([0, 1])

    assert (script.connection.returned, script.connection.users) == ([[1], [0]], 0)


def test_view_that_ends_last_in_the_middle_of_the_close_releases_the_connection_once(script):
    free_view = script.leases.look_at(0)

    class Offsets(list):
        def __iter__(self):
            yield from super().__iter__()
            free_view()

    script.leases.end(Offsets([0]))

    assert (script.connection.returned, script.connection.users) == ([[0]], 0)
