"""Captured IPv4 and IPv6 traffic between two hosts reveals no tokens, no key and, unless `--bulk clear`, no chunks."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
import torch

import kvmesh
from kvmesh.discovery.gossip.wire.keyring import Keyring, key_to_text
from tests.hosts.cables import Cables
from tests.hosts.capture import captured, forms_of, run_in
from tests.support.cluster import Process
from tests.support.hosts import GOSSIP_PORT, HostCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow  # each test starts two real agents

SPACE = kvmesh.Namespace(model="wire", revision="1", dtype="float32", layers=2, kv_heads=4, head_dim=64)
CHUNKS = 4


@pytest.mark.parametrize(("bind", "bulk"), [("0.0.0.0", "sealed"), ("::", "sealed"), ("::", "clear")])
def test_captured_traffic_reveals_no_tokens_cluster_key_or_encrypted_chunks(
    tmp_path: Path, rng: random.Random, bind: str, bulk: str
) -> None:
    tokens = [rng.randrange(1000, 49152) for _ in range(CHUNKS * SPACE.chunk_tokens)]
    shape = next(iter(SPACE.tensors.values())).shape
    chain = SPACE.chain(tokens)
    chunks = {key: torch.randn(shape, generator=torch.Generator().manual_seed(i)) for i, key in enumerate(chain)}
    with Cables([2, 3]) as cables, HostCluster(tmp_path, cables) as cluster:
        key_file = tmp_path / "cluster.key"
        assert cluster.command("keygen", str(key_file)).returncode == 0
        key = Keyring.load(key_file).primary
        seed = cables.address(2) if bind == "0.0.0.0" else f"[{cables.address_v6(2)}]"
        flags = ("--bind", bind, "--bulk", bulk, "--key-file", str(key_file))
        with captured(cables, 3, 2, tmp_path / "traffic"):
            a = cluster.start("a", 2, flags=flags)
            b = cluster.start("b", 3, join=[f"{seed}:{GOSSIP_PORT}"], flags=flags)
            move(a, b, chunks)
    traffic = (tmp_path / "traffic").read_bytes()
    sent = b"".join(chunk.numpy().tobytes() for chunk in chunks.values())
    assert len(traffic) > len(sent), "the chunks took another way"
    assert bool(run_in(traffic, sent)) == (bulk == "clear")  # the clear case proves that the search works
    small = (*forms_of(tokens), key, key.hex().encode(), key_to_text(key).encode())
    assert not any(run_in(traffic, secret) for secret in small)
    told = "chunks can be read (--bulk clear), tokens and key" if bulk == "clear" else "chunks, tokens and key"
    print(f"  {len(traffic) / 1e6:.0f} MB on the cable with --bind {bind}: {told} cannot be read")


def move(a: Process, b: Process, chunks: dict[bytes, torch.Tensor]) -> None:
    """Put chunks on one node, and get them from the other."""
    chain = list(chunks)
    with kvmesh.connect(a.socket) as mesh:
        assert mesh.put(SPACE, chunks).stored == len(chain)
    with kvmesh.connect(b.socket) as mesh:
        wait_until(lambda: mesh.locate(chain)["holders"], 20.0, "b knows that a has the chunks")
        with mesh.get(SPACE, chain, deadline_s=20.0) as hit:
            assert hit.count == len(chain)
            for index, key in enumerate(chain):
                assert torch.equal(torch.as_tensor(hit[index]), chunks[key])
