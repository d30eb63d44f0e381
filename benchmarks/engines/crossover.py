"""The prefix length from which fetching beats prefill: ``python -m benchmarks.engines.crossover [--json]``.

Prefill is one forward pass of SmolLM2-135M (float32, on this machine's cores) over n tokens. Fetching is a get of the
same tokens' chunks from another agent, copied into a buffer like the one that the engine hands to its cache. Both end
with n tokens of KV cache in the engine. The peer is reached over links of several bandwidths
(`benchmarks.support.throttled_link`) and over plain loopback. ``kvmesh bench crossover`` calculates the crossover for
other models and links.
"""

from __future__ import annotations

import statistics
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

import kvmesh
from benchmarks.support.agents import ZMQ_ONLY, agents, range_of, wait_until_known
from benchmarks.support.figures import Figure, Prepared, Skip, main, samples
from benchmarks.support.throttled_link import throttled
from kvmesh.base.errors import SettingsError
from kvmesh.cost.price import crossover_tokens
from kvmesh.tools.demo.model import NAME, download_model
from tests.support.ports import free_port

CHUNK_TOKENS = 256
LENGTHS = (256, 512, 768, 1024, 1280, 1536)
LINKS_MBIT = (1000, 250, 100)
ROUNDS_MAX = 7
"""The limit on benchmark rounds, since one round over all prefix lengths and links takes about 40 s."""
FIRST_TOKEN = 1000
TITLE = f"crossover: prefilling n tokens of {NAME} against fetching their KV cache from a peer"


def measured(
    rounds: int,
    lengths: tuple[int, ...] = LENGTHS,
    links_mbit: tuple[int, ...] = LINKS_MBIT,
    folder: Path | None = None,
    chunk_tokens: int = CHUNK_TOKENS,
) -> list[Figure]:
    """For each link: fetch time against prefill time at each prefix length, and the length from which fetching wins."""
    model = load(folder or model_folder())
    tokens = torch.tensor([range_of(FIRST_TOKEN, max(lengths))])
    cache = compute(model, tokens)
    space = space_of(cache, chunk_tokens)
    chain = space.chain(tokens[0])

    with ExitStack() as stack:
        links = {f"a link of {rate} Mbit/s": rate * 1e6 / 8 for rate in links_mbit}
        listen_ports = {name: free_port() for name in links}
        ports = {
            f"holder-{index}": (listen_ports[name], stack.enter_context(throttled(listen_ports[name], rate)))
            for index, (name, rate) in enumerate(links.items())
        }

        # Each link has its own cluster of two agents, so that the fetching agent cannot choose another peer.
        readers = {}
        for index, name in enumerate([*links, "loopback"]):
            pair = agents(
                [f"holder-{index}", f"reader-{index}"], memory=_memory(space, chain), transports=ZMQ_ONLY,
                mesh_ports=ports,
            )  # fmt: skip
            holder, reader = stack.enter_context(pair)
            holder.mesh.put(space, chunks_of(cache, space, chain), pin=True)
            wait_until_known(reader.mesh, chain)
            readers[name] = reader.mesh

        rows: dict[str, list[tuple[int, float, float]]] = {name: [] for name in readers}
        for length in lengths:
            part = chain[: length // chunk_tokens]
            actions = [fetch(mesh, space, part) for mesh in readers.values()]
            taken = samples(lambda n=length: compute(model, tokens[:, :n]), *actions, rounds=min(rounds, ROUNDS_MAX))  # type: ignore[misc]
            computed_s, *fetched_s = (statistics.median(times) for times in taken)
            for name, seconds in zip(readers, fetched_s, strict=True):
                rows[name].append((length, seconds, computed_s))

    return [figure for name, measured in rows.items() for figure in figures_of(name, measured, space)]


def model_folder() -> Path:
    """The folder of the demo's model, which is downloaded if it is missing."""
    try:
        return download_model()
    except SettingsError as error:
        raise Skip(error) from None


def load(folder: Path) -> Any:
    """Load the transformers model in `folder` in float32, as the engines of ``kvmesh demo`` do."""
    from transformers import AutoModelForCausalLM
    from transformers.utils import logging

    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    return model.eval()


def compute(model: Any, tokens: torch.Tensor) -> Any:
    """Prefill `tokens` and return their KV cache. Only the last position's logits are computed, as in generation."""
    with torch.inference_mode():
        return model(input_ids=tokens, use_cache=True, logits_to_keep=1).past_key_values


def space_of(cache: Any, chunk_tokens: int) -> kvmesh.Namespace:
    """The kvmesh namespace (model, dtype and chunk shape) for this transformers KV cache."""
    keys = cache.layers[0].keys
    return kvmesh.Namespace(
        model=NAME, revision="benchmark", dtype=str(keys.dtype).removeprefix("torch."), layers=len(cache.layers),
        kv_heads=keys.shape[1], head_dim=keys.shape[3], chunk_tokens=chunk_tokens,
    )  # fmt: skip


def chunks_of(cache: Any, space: kvmesh.Namespace, chain: list[bytes]) -> dict[bytes, torch.Tensor]:
    """Split a KV cache into one chunk per key of `chain`, shaped [layers, K and V, kv_heads, tokens, head_dim]."""
    whole = torch.stack([torch.stack((layer.keys[0], layer.values[0])) for layer in cache.layers])
    size = space.chunk_tokens
    return {key: whole[..., index * size : (index + 1) * size, :].contiguous() for index, key in enumerate(chain)}


def fetch(mesh: kvmesh.Mesh, space: kvmesh.Namespace, chain: list[bytes]) -> Prepared:
    """The action to time: fetch the chunks with the keys `chain` from a peer, and copy them into one KV tensor."""
    size = space.chunk_tokens
    shape = list(next(iter(space.tensors.values())).shape)
    shape[-2] = size * len(chain)
    dtype = getattr(torch, space.dtype)

    def get() -> None:
        buffer = torch.empty(shape, dtype=dtype)
        with mesh.get(space, chain, deadline_s=60) as hit:
            for index, view in enumerate(hit):
                assert isinstance(view, torch.Tensor)
                buffer[..., index * size : (index + 1) * size, :].copy_(view)
            assert hit.fetched == len(chain), f"{hit.fetched} of {len(chain)} chunks were received: {hit.reason}"

    return Prepared(get, lambda: mesh.delete(chain))


def figures_of(link: str, measured: list[tuple[int, float, float]], space: kvmesh.Namespace) -> list[Figure]:
    """One link's results: fetch time per prefix length, then the length from which fetching always beats prefill."""
    rows = [
        Figure(f"{length} tokens over {link}", fetched_s * 1e3, "ms", "prefill", computed_s * 1e3)
        for length, fetched_s, computed_s in measured
    ]

    lost = [length for length, fetched_s, computed_s in measured if fetched_s >= computed_s]
    won = [length for length, _, _ in measured if length > max(lost, default=0)]
    name = f"over {link} fetching wins from"
    against = "the formula, with the rates of the longest prefix"
    length, fetched_s, computed_s = measured[-1]
    bytes_per_token = space.chunk_bytes / space.chunk_tokens
    formula = crossover_tokens(
        bytes_per_token, length * bytes_per_token / fetched_s, 0.0, length / computed_s, space.chunk_tokens
    )

    if not won:
        return [*rows, Figure(name, None, "tokens", skipped=f"prefill won at every length up to {length}")]
    return [*rows, Figure(name, won[0], "tokens", against if formula else None, formula)]


def _memory(space: kvmesh.Namespace, chain: list[bytes]) -> str:
    return f"{max(64, 2 * space.chunk_bytes * len(chain) >> 20)}MiB"


if __name__ == "__main__":
    main({"measured": measured}, TITLE)
