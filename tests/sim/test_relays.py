"""Many nodes fetch one hot prefix in virtual time, using the real fetch planner and the real `RelayTable`.

Each simulated link sends one chunk at a time and serves its reads round-robin.
"""

from collections import Counter, deque
from random import Random

import pytest

from kvmesh.agent.fetch import events
from kvmesh.agent.fetch.plan import ReadPlan
from kvmesh.agent.fetch.relay import READER_FRESH_S, RelayTable
from tests.sim.event_queue import EventQueue

SIZE, CHUNKS, CHUNK_S, RTT_S = 256 << 10, 64, 0.01, 0.001
KEYS = [bytes([number]) * 32 for number in range(CHUNKS)]
ALONE_S = CHUNKS * CHUNK_S + RTT_S


class Host:
    def __init__(self, simulation, name):
        self.simulation, self.clock, self.name = simulation, simulation.clock, name
        self.has, self.coming = set(), set()
        self.serving, self.is_sending, self.chunk_s, self.is_dead = deque(), False, CHUNK_S, False
        self.took_s = None

    def fetch(self, deadline_s):
        self.began_s, self.coming = self.clock.now, set(range(CHUNKS))
        self.sources, self.reads, self.alarm = [self.simulation.holder], {}, None
        self.plan = ReadPlan(CHUNKS, SIZE, [events.Holder([range(CHUNKS)], None, RTT_S)], self.clock.now + deadline_s)
        self.plan.await_referral()
        self.tell(events.FetchStarted())
        referral = self.simulation.table.refer(self.name, KEYS, self.clock.now)
        self.sources += [self.simulation.hosts[referral.node]] if referral.node else []
        self.clock.after(RTT_S, self.tell, events.Referred(0, referral.chunks, referral.depth))

    def tell(self, event):
        for action in () if self.is_dead else self.plan.handle(event, self.clock.now):
            match action:
                case events.StartRead(read, holder, chunks):
                    self.reads[read] = deque(chunks)
                    self.clock.after(RTT_S, self.sources[holder].serve, self, read)
                case events.StopRead(read):
                    self.reads[read].clear()
                case events.CommitChunks(_, chunks) | events.FailChunks(chunks):
                    self.has.update(chunks if isinstance(action, events.CommitChunks) else ())
                    self.coming.difference_update(chunks)
                    self.send()
                case events.SetTimer(at):
                    self.alarm = at
                    self.clock.at(at, lambda at=at: self.alarm == at and self.tell(events.TimerFired()))
                case events.FinishFetch():
                    self.took_s = self.clock.now - self.began_s

    def serve(self, reader, read):
        self.serving.append((reader, read))
        self.send()

    def send(self):
        """Send the next chunk. Each reader's reads are served in order, as on one connection."""
        waiting = set()
        for reader, read in list(self.serving):
            owed = reader.reads[read]
            if self.is_dead or not owed:
                self.serving.remove((reader, read))
                self.clock.after(RTT_S, reader.tell, events.ReadFinished(read))
            elif reader in waiting or owed[0] in self.coming or self.is_sending:
                waiting.add(reader)
            elif owed[0] not in self.has:
                self.clock.after(RTT_S, reader.tell, events.ChunkFailed(read, owed.popleft()))
            else:
                self.is_sending = True
                self.clock.after(self.chunk_s, self.sent, reader, read, owed[0])

    def sent(self, reader, read, chunk):
        self.is_sending = False
        self.simulation.sent[self.name] += 1
        self.serving = deque(sorted(self.serving, key=lambda entry: entry[0] is reader))
        if not self.is_dead and reader.reads[read]:
            reader.reads[read].popleft()
            reader.tell(events.ChunksReceived(read, [chunk]))
        self.send()


class RelaySimulation:
    def __init__(self, readers, *, apart_s=0.0, deadline_s=60.0, seed=0):
        self.clock, self.sent, random = EventQueue(), Counter(), Random(seed)
        self.holder = Host(self, "holder")
        self.holder.has = set(range(CHUNKS))
        self.table = RelayTable(lambda _: True, lambda: self.holder.is_sending)
        self.hosts = {f"r{number}": Host(self, f"r{number}") for number in range(readers)}
        for number, host in enumerate(self.hosts.values()):
            self.clock.after(number * apart_s + random.uniform(0, 0.005), host.fetch, deadline_s)

    def run(self):
        self.clock.run_for(100)
        return [host for host in self.hosts.values() if not host.is_dead]


def test_single_reader_pays_no_extra_round_trip():
    [reader] = RelaySimulation(1).run()
    assert reader.took_s <= ALONE_S + RTT_S / 2


@pytest.mark.parametrize("apart_s", [0.0, ALONE_S / 10])
@pytest.mark.parametrize(("readers", "most"), [(8, 1.5), (32, 3.2)])
def test_source_node_sends_hot_prefix_about_once(readers, most, apart_s):
    simulation = RelaySimulation(readers, apart_s=apart_s, deadline_s=5 * ALONE_S)
    hosts = simulation.run()
    assert all(len(host.has) == CHUNKS for host in hosts)
    assert simulation.sent["holder"] <= most * CHUNKS
    assert max(host.took_s for host in hosts) <= most * ALONE_S


@pytest.mark.parametrize("seed", range(40))
def test_readers_get_all_chunks_despite_faulty_relays(seed):
    random = Random(seed)
    simulation = RelaySimulation(8, apart_s=random.choice((0, 0.05)), deadline_s=10, seed=seed)

    def fail(host, how):
        host.is_dead, host.chunk_s = how == "dies", {"hangs": 1e6, "crawls": 0.2}.get(how, CHUNK_S)
        host.send()

    for host in random.sample(list(simulation.hosts.values()), 3):
        simulation.clock.after(0.4 + random.uniform(0, ALONE_S), fail, host, random.choice(("dies", "hangs", "crawls")))
    assert all(len(host.has) == CHUNKS for host in simulation.run())


def test_referrals_to_relays_have_no_cycles_and_stop_once_the_holder_is_idle():
    table = RelayTable(set(KEYS[:10]).__contains__, lambda: False)
    asked = [("a", KEYS), ("b", KEYS[:4]), ("c", KEYS), ("a", KEYS), ("d", KEYS[5:]), ("e", KEYS[10:])]
    referrals = [
        (referral.held, referral.node, referral.chunks) for referral in (table.refer(*query, 0.0) for query in asked)
    ]
    assert referrals == [(10, "", 0), (4, "a", 4), (10, "b", 4), (10, "", 0), (5, "a", 5), (0, "", 0)]
    assert not table.refer("f", KEYS, READER_FRESH_S).node
