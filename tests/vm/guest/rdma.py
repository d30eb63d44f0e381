"""Tests of KV transfers over Soft-RoCE (software RDMA), including slow links, failures and misconfigured hosts."""

import time

from .agents import Agent, chain, shared_agent
from .hosts import limited_rate, nic_bytes, set_port, shell, wait_until


def _reader_and_keys(seed):
    """Store 32 new chunks on host 1, and wait until host 2 can fetch them by RDMA. Return host 2's agent and the chunk
    keys."""
    reader = shared_agent(2)
    keys = shared_agent(1).put(chain(seed, 32))
    reader.wait_for_rdma(keys)
    return reader, keys


def _wait_for_first_bytes(reader):
    before = nic_bytes(reader.host)
    wait_until(lambda: nic_bytes(reader.host) > before + 500_000, "the read begins", interval_s=0.02)


def chunks_arrive_over_verbs():
    reader, keys = _reader_and_keys(1)
    assert reader.fetch(keys) == (32, True)

    finding = reader.doctor()
    assert finding["status"] == "ok"
    assert "RDMA is ready on rxe2" in finding["what"]


def slow_link_is_kept():
    reader, keys = _reader_and_keys(2)
    began_s = time.monotonic()
    with limited_rate(reader.host, "6mbit"):
        assert reader.fetch(keys[:8], deadline_s=30) == (8, True)

    took_s = time.monotonic() - began_s
    print(f"one request of 2 MiB took {took_s:.2f} s")
    assert took_s > 2


def failed_link_falls_back_to_tcp():
    reader, keys = _reader_and_keys(3)
    process = reader.reading_process()
    fallbacks = reader.counter("fallbacks")

    def unplug():
        _wait_for_first_bytes(reader)
        shell("ip link set port1 down")
        failed_s = time.monotonic()
        wait_until(lambda: reader.counter("fallbacks") > fallbacks, "the read falls back", interval_s=0.1)

        took_s = time.monotonic() - failed_s
        print(f"the read fell back {took_s:.2f} s after the link failed")
        assert took_s < 2
        assert not process.is_running(), "the NIC may still write to the extents"

    with limited_rate(reader.host, "64mbit"):
        began_s = time.monotonic()
        count, is_by_rdma = reader.fetch(keys, deadline_s=4, meanwhile=unplug)
        print(f"{count} of 32 chunks in {time.monotonic() - began_s:.2f} s")
    assert (count, is_by_rdma) == (32, False)

    shared_agent(1).wait_for_state("port_down")
    reader.wait_for_state("ready")
    finding = reader.doctor()
    assert finding["status"] == "warning"
    assert "10.0.0.1" in finding["what"]

    set_port(1, is_up=True)
    reader.wait_for_rdma(keys)
    assert not reader.mesh.stats()["rdma"]["tcp_peers"]


def _check_without_rdma(agent, state, remedy, keys):
    agent.wait_for_state(state)
    finding = agent.doctor()
    assert finding["status"] == "warning"
    assert remedy in finding["advice"]

    agent.wait_for_index(keys)
    assert agent.fetch(keys) == (len(keys), False)


def low_memlock_is_reported():
    keys = shared_agent(2).put(chain(4, 4))
    agent = Agent(3, memlock_bytes=8 << 20)  # 8 MiB is systemd's default LimitMEMLOCK
    _check_without_rdma(agent, "memlock", "LimitMEMLOCK", keys)
    agent.kill()


def missing_driver_is_reported():
    keys = shared_agent(2).put(chain(5, 4))
    agent = Agent(3, variables={})
    _check_without_rdma(agent, "no_driver", "LD_PRELOAD=libibverbs.so.1", keys)
    agent.kill()


def late_port_is_used():
    keys = shared_agent(2).put(chain(6, 4))
    set_port(3, is_up=False)
    agent = Agent(3)
    _check_without_rdma(agent, "port_down", "ibv_devinfo", keys)

    set_port(3, is_up=True)
    agent.wait_for_rdma(keys)
    agent.kill()


def killed_holder_leaves_no_reservation():
    reader = shared_agent(2)
    holder = Agent(3)
    holder.wait_for_state("ready")
    keys = holder.put(chain(7, 32))
    reader.wait_for_rdma(keys)

    def kill():
        _wait_for_first_bytes(reader)
        holder.kill()

    with limited_rate(reader.host, "16mbit"):
        count, _ = reader.fetch(keys, deadline_s=4, meanwhile=kill)
    assert count < 32
    wait_until(lambda: not reader.mesh.stats()["store"]["reserved_chunks"], "the extents are free", within_s=5)
