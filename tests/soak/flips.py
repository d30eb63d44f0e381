"""The bit-flip test: no corrupted chunk may reach a client.

Half of the bit flips are injected into the traffic between two transports, in both directions, in bodies, headers and
handshakes. Responses get between one flip per 2 KiB and one per 4 MiB, and chunk sizes range from 256 bytes to 3 MiB.
This half runs without agents, whose fetch planner would soon avoid so unreliable a peer. The other half are injected
into one agent's arena (its shared-memory KV cache), from which a second agent fetches.

The test fails if a corrupt chunk is delivered, if the source agent keeps a corrupt chunk after a peer has read it, or
if an intact chunk is removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from pathlib import Path

import kvmesh
from kvmesh.transport.interface import Outcome
from kvmesh.transport.zmq.transport import open_zmq
from tests.support import content
from tests.support.content import KIB, MIB, chain_of, space_of
from tests.support.proxied_agents import Node, ProxiedAgents
from tests.support.proxy import Proxy
from tests.transport.ends import Chunks, collect, echo, wants
from tests.transport.ends import key as key_of

SIZES = ((256, 512), (4 * KIB, 256), (64 * KIB, 64), (MIB, 12), (3 * MIB, 4))
"""The test prompts' sizes, as (bytes per chunk, chunks per prompt)."""
ARENA_FLIPS = 2_000
"""The number of bits to flip in an agent's RAM cache per test prompt, spread over about half of the prompt's chunks."""
WIRE_DEADLINE_S = 0.5
REMOVAL_TIMEOUT_S = 20.0
REPORT_INTERVAL_S = 10.0


def flip_bits(folder: Path, flips: int, seed: int, *, report: Callable[[str], None]) -> tuple[Counter[str], list[str]]:
    """Inject about `flips` bit flips: half into network traffic, and half into an agent's RAM cache.

    Return the event counters and the descriptions of the failed checks.
    """
    rng = random.Random(f"{seed} flips")
    counts = Counter[str]()
    findings = list[str]()
    asyncio.run(_on_the_wire(flips // 2, rng, counts, findings, report))
    with ProxiedAgents(folder) as proxied:
        holder = proxied.start("a", memory="64MiB")
        reader = proxied.start("c", memory="64MiB")
        proxied.wait_alive()
        _in_the_arena(proxied, holder, reader, flips - flips // 2, rng, counts, findings, report)
    return counts, findings


async def _on_the_wire(
    flips: int, rng: random.Random, counts: Counter[str], findings: list[str], report: Callable[[str], None]
) -> None:
    source = Chunks()
    groups = []
    first = 0
    for size, count in SIZES:
        groups.append((size, range(first, first + count)))
        for number in groups[-1][1]:
            source.add(number, content.bytes_of(hashlib.sha256(key_of(number)).digest(), size).tobytes())
        first += count

    async with AsyncExitStack() as stack:
        proxy = stack.enter_context(Proxy(seed=rng.randrange(1 << 32)))
        holder = await open_zmq("127.0.0.1", 0, source, echo)
        stack.push_async_callback(holder.close)
        reader = await open_zmq("127.0.0.1", 0, None, echo)
        stack.push_async_callback(reader.close)
        proxy.target = holder.address

        down, up = proxy.down, proxy.up
        reported_at = time.monotonic()
        while down.flips + up.flips < flips:
            # Favor the smallest chunk size, so that more bit flips hit frame headers instead of payloads.
            size, numbers = groups[0] if rng.random() < 0.4 else rng.choice(groups)
            down.flip_every_bytes = 2 ** rng.uniform(11, 22)
            up.flip_every_bytes = None if rng.random() < 0.7 else 2 ** rng.uniform(9, 16)
            requested = wants(numbers, size)
            landings = await collect(reader.read(proxy.address, requested, deadline_s=WIRE_DEADLINE_S))

            counts.update(wire_reads=1)
            for landing in landings.values():
                counts.update({f"wire_{landing.outcome.value}": 1})
                want = requested[landing.index]
                if landing.outcome is Outcome.LANDED and want.into != source.held[want.key]:
                    others = [i for i, number in enumerate(numbers) if source.held[key_of(number)] == want.into]
                    findings.append(f"on the wire: chunk {landing.index} landed with the bytes of {others or 'none'}")

            if time.monotonic() - reported_at > REPORT_INTERVAL_S:
                reported_at = time.monotonic()
                report(f"{down.flips + up.flips:>9} bits flipped on the wire, {len(findings)} findings")

        counts["wire_flips"] = down.flips + up.flips
        counts.update({f"wire_{name}": count for name, count in asdict(reader.stats()).items() if name == "malformed"})


def _in_the_arena(
    proxied: ProxiedAgents, holder: Node, reader: Node, flips: int, rng: random.Random, counts: Counter[str],
    findings: list[str], report: Callable[[str], None],
) -> None:  # fmt: skip
    left = flips
    chain_seed = 1
    reported_at = time.monotonic()
    while left > 0:
        size, count = rng.choice(SIZES[1:])
        space = space_of(size)
        chain_seed += 1
        chain = holder.put(space, chain_of(space, chain_seed, count))
        proxied.wait_known(chain, {"a": count}, to="c")

        corrupt_before = holder.stats("store")["corrupt"]
        changed = {key for key in chain if rng.random() < 0.5}
        flipped = 0
        for key in changed:
            flipped += flip_in_arena(holder, space, key, rng, min(left, ARENA_FLIPS) // len(changed) or 1)

        for key in chain:
            received, fault = checked_get(reader, space, [key])
            counts.update(arena_gets=1, arena_chunks=received)
            if fault or (received and key in changed):
                findings.append(f"in the arena: {fault or 'a changed chunk was delivered'}")

        _read_until_removed(holder, reader, space, changed, corrupt_before + len(changed))
        if holder.stats("store")["corrupt"] - corrupt_before > len(changed):
            findings.append("in the arena: right chunks were taken out")

        for node in (holder, reader):
            node.mesh.delete(chain)
        left -= flipped
        counts.update(arena_flips=flipped, arena_corrupt=len(changed))

        if time.monotonic() - reported_at > REPORT_INTERVAL_S:
            reported_at = time.monotonic()
            report(f"{flips - left:>9} bits flipped in the arena, {len(findings)} findings")


def _read_until_removed(holder: Node, reader: Node, space: kvmesh.Namespace, changed: set[bytes], total: int) -> None:
    """Fetch the corrupted chunks (`changed`) through `reader` until the source node, `holder`, has removed them all.

    The source node rate-limits its verification of chunks that are reported as corrupt, so one fetch may not be enough.
    """
    deadline = time.monotonic() + REMOVAL_TIMEOUT_S
    while (removed := holder.stats("store")["corrupt"]) < total:
        assert time.monotonic() < deadline, (
            f"{total - removed} of {len(changed)} changed chunks are still held: {holder.stats()}"
        )
        for key in changed:
            checked_get(reader, space, [key])
        time.sleep(0.2)


def checked_get(node: Node, space: kvmesh.Namespace, chain: Sequence[bytes]) -> tuple[int, str]:
    """Read the chunks with the keys in `chain`. Return how many were received, and a description of any corruption."""
    with node.mesh.get(space, chain, deadline_s=4.0) as hit:
        faults = []
        for key, view in zip(chain, hit, strict=False):
            faults.append(content.wrong(key, view))
            del view
        return hit.count, "; ".join(filter(None, faults))


def flip_in_arena(node: Node, space: kvmesh.Namespace, key: bytes, rng: random.Random, count: int = 1) -> int:
    """Flip one bit in each of up to `count` bytes of a stored chunk, as faulty RAM would. Return the number flipped."""
    with open(_arena_of(node.process.pid), "r+b", buffering=0) as arena:
        start = _find(arena.fileno(), content.bytes_of(key, 64).tobytes())
        offsets = rng.sample(range(start, start + space.chunk_bytes), min(count, space.chunk_bytes))
        for offset in offsets:
            old = os.pread(arena.fileno(), 1, offset)[0]
            os.pwrite(arena.fileno(), bytes([old ^ 1 << rng.randrange(8)]), offset)
    return len(offsets)


def _arena_of(pid: int) -> str:
    """Return the /proc path of the memfd that holds an agent's arena (its shared-memory KV cache)."""
    folder = f"/proc/{pid}/fd"
    links: dict[str, str] = {}
    for name in os.listdir(folder):
        with contextlib.suppress(FileNotFoundError):  # the descriptor was closed after the directory was listed
            links[name] = os.readlink(f"{folder}/{name}")
    return next(f"{folder}/{name}" for name, link in links.items() if link.startswith("/memfd:kvmesh-arena"))


def _find(arena: int, first: bytes) -> int:
    """Return the offset of the chunk that starts with the bytes `first`, in the KV cache memfd `arena`.

    Chunks are page-aligned, so only page boundaries are searched.
    """
    offsets = range(0, os.fstat(arena).st_size, 4096)
    return next(offset for offset in offsets if os.pread(arena, len(first), offset) == first)
