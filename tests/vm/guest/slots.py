"""Agents with slots, and what every kind of share must do for them. Host N has mounted the share at /{kind}N."""

import os
from pathlib import Path

from .agents import Agent, chain
from .hosts import wait_until


class SlotAgent(Agent):
    def __init__(self, kind, host, name, folder):
        own = f"--name {name} --socket /home/h{host}/run/{name} --mesh-port 0 --gossip-port 7961 --http-port off"
        disk = f"--transports zmq --disk /{kind}{host}/{folder.name}/{{slot}}:16MiB --disk-write all"
        super().__init__(host, f"{own} {disk} --join 10.0.0.1:7961", variables={}, socket=name, waits=False)

    def opened(self):
        self.connect()
        wait_until(lambda: self.disk()["state"] not in ("loading", "waits"), "the disk opens", 200)
        assert self.disk()["state"] == "used", self.disk()
        return self

    def disk(self):
        return self.mesh.stats()["disk"]["disks"][0]

    def write(self, keys, *space):
        written = self.disk()["written"] + len(keys)
        self.put(keys, *space)
        wait_until(lambda: self.disk()["written"] >= written, "the chunks are written")
        wait_until(lambda: not self.mesh.stats()["disk"]["unwritten_chunks"], "no chunk waits")
        return keys


def start_at_once(kind, folder, *names):
    agents = [SlotAgent(kind, host, name, folder) for host, name in enumerate(names, 1)]
    return [agent.opened() for agent in agents]


def check_takeover(kind, folder):
    """`folder`: the slots' folder on the server. Each kind has its own names, since a name keeps its purge log."""
    agents = start_at_once(kind, folder, *(f"{kind}-a{host}" for host in (1, 2, 3)))
    assert sorted(Path(agent.disk()["path"]).name for agent in agents) == ["0", "1", "2"]

    prompts = [agent.write(chain(10 * agent.host + number, 8)) for agent in agents for number in range(2)]
    for agent in agents:
        agent.kill()

    agents = start_at_once(kind, folder, *(f"{kind}-b{host}" for host in (1, 2, 3)))
    for keys in prompts:
        agents[0].wait_for_index(keys)
    hits = [agents[0].get(keys, deadline_s=60) for keys in prompts]
    print("slots:", sorted(os.listdir(folder)), "hits:", hits)
    assert (sorted(os.listdir(folder)), hits) == (["0", "1", "2"], [8] * 6)

    wait_until(lambda: agents[0].mesh.purge(all=True)["complete"], "a purge succeeds", interval_s=2)
    assert all(data.read_bytes() == bytes(data.stat().st_size) for data in folder.glob("*/kvmesh/data"))
    for agent in agents:
        agent.kill()
