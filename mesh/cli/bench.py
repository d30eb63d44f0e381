"""``kvmesh bench crossover``: the prefix length above which fetching is faster than prefill.

An agent decides by the same formulas (`kvmesh.cost.price`). This module prints their results for many links, models
and prefill throughputs. ``--measure`` adds the bandwidth between two agents on this machine: it starts both, and reads
chunks from one to the other.
"""

from __future__ import annotations

import statistics
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import CHUNK_TOKENS_DEFAULT
from kvmesh.base.units import KIB, MIB
from kvmesh.cli import bench_wire
from kvmesh.cli.flags.options import AsJson, open_cluster_client
from kvmesh.cli.flags.peers import find_peer
from kvmesh.cli.output.printing import Column, print_json, print_line, print_table
from kvmesh.config.file import NO_CONFIG
from kvmesh.cost.price import crossover_tokens
from kvmesh.tools.demo.children import Children, DemoError, wait_for

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh
    from kvmesh.keys.namespace import Namespace

GBIT_BYTES = 1e9 / 8
LINKS_GBIT = [1.0, 10.0, 25.0, 100.0, 400.0]
PREFILL_TOKENS_PER_S = [1_000.0, 5_000.0, 20_000.0, 100_000.0]
RTT_MS = 0.5
NEVER = "never"
MEASURED = "measured"
MEASURE_CHUNKS = 64
MEASURE_ROUNDS = 7
START_TIMEOUT_S = 30.0
KNOWN_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class ModelShape:
    """The model dimensions that determine the KV cache size per token."""

    layers: int
    kv_heads: int
    head_dim: int
    dtype: str = "bfloat16"

    @property
    def kv_bytes_per_token(self) -> int:
        """The KV cache size of all layers, without sharding."""
        from kvmesh.keys.namespace import DTYPE_BYTES

        return 2 * self.layers * self.kv_heads * self.head_dim * DTYPE_BYTES[self.dtype]


MODELS = {
    "SmolLM2-135M": ModelShape(30, 3, 64),
    "Qwen3-8B": ModelShape(36, 8, 128),
    "Qwen3-32B": ModelShape(64, 8, 128),
    "Llama-3.1-8B": ModelShape(32, 8, 128),
    "Llama-3.1-70B": ModelShape(80, 8, 128),
    "Llama-3.1-405B": ModelShape(126, 8, 128),
}
"""The shapes are from the config.json of each model."""
MODELS_DEFAULT = ["Llama-3.1-8B", "Llama-3.1-70B"]
MODEL_HELP = f"A built-in model: {', '.join(MODELS)}. Repeatable. Or give --layers, --kv-heads and --head-dim."

# Use plain-text help (no `rich` formatting), like the other commands.
app = typer.Typer(add_completion=False, rich_markup_mode=None, epilog="Every command takes --json.")


@app.callback()
def bench() -> None:
    """Estimate when fetching beats prefill, and measure bandwidth.

    For the full benchmark suite, run python -m benchmarks in the source tree.
    """


app.command()(bench_wire.wire)


@app.command()
def crossover(
    model: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME", help=MODEL_HELP, show_default=", ".join(MODELS_DEFAULT)),
    ] = None,
    layers: Annotated[int, typer.Option(min=0, metavar="N", show_default=False, help="Layers of a custom model.")] = 0,
    kv_heads: Annotated[
        int, typer.Option(min=0, metavar="N", show_default=False, help="KV heads per layer of a custom model.")
    ] = 0,
    head_dim: Annotated[
        int, typer.Option(min=0, metavar="N", show_default=False, help="Head dimension of a custom model.")
    ] = 0,
    dtype: Annotated[str, typer.Option(help="The dtype of the KV cache.", metavar="NAME")] = "bfloat16",
    link: Annotated[
        list[float] | None,
        typer.Option(metavar="GBIT", help="Link bandwidth in Gbit/s. Repeatable.", show_default="1, 10, 25, 100, 400"),
    ] = None,
    prefill: Annotated[
        list[float] | None,
        typer.Option(metavar="TOKENS/S", help="Prefill throughput. Repeatable.", show_default="1e3, 5e3, 2e4, 1e5"),
    ] = None,
    rtt_ms: Annotated[float, typer.Option(min=0, metavar="MS", help="Fixed latency of each fetch.")] = RTT_MS,
    chunk_tokens: Annotated[int, typer.Option(min=1, metavar="N", help="Tokens per chunk.")] = CHUNK_TOKENS_DEFAULT,
    peer: Annotated[
        str | None, typer.Option(metavar="NODE", help="Add the bandwidth that the local agent measured from this peer.")
    ] = None,
    measure: Annotated[
        bool, typer.Option("--measure", help="Add the TCP bandwidth between two temporary agents on this host.")
    ] = False,
    as_json: AsJson = False,
) -> int:
    """Show the prefix length at which fetching beats prefill.

    An idle engine fetches if that takes at most 80 % of the prefill time. "never": the link is too slow for that.
    """
    shapes = _shapes(model, (layers, kv_heads, head_dim), dtype)
    links = [(f"{rate:g} Gbit/s", rate * GBIT_BYTES) for rate in _positive("--link", link or LINKS_GBIT)]
    if peer is not None:
        links.append((MEASURED, _measured_bytes_per_s(peer)))
    if measure:
        links.append((MEASURED, loopback_bytes_per_s()))

    rates = _positive("--prefill", prefill or PREFILL_TOKENS_PER_S)
    rows = [
        _row(name, shape.kv_bytes_per_token, link_name, bytes_per_s, rate, rtt_ms / 1000, chunk_tokens)
        for name, shape in shapes.items()
        for link_name, bytes_per_s in links
        for rate in rates
    ]

    if as_json:
        print_json({"chunk_tokens": chunk_tokens, "rtt_s": rtt_ms / 1000, "crossover": rows})
    else:
        _print_rows(rows, rates, rtt_ms, chunk_tokens)
    return 0


def _row(
    model: str, kv_bytes: int, link: str, bytes_per_s: float, prefill: float, rtt_s: float, chunk_tokens: int
) -> dict[str, Any]:
    """One cell of the table, as a JSON document."""
    return {
        "model": model,
        "kv_bytes_per_token": kv_bytes,
        "link": link,
        "bytes_per_s": bytes_per_s,
        "link_tokens_per_s": bytes_per_s / kv_bytes,
        "prefill_tokens_per_s": prefill,
        "crossover_tokens": crossover_tokens(kv_bytes, bytes_per_s, rtt_s, prefill, chunk_tokens),
    }


def _print_rows(rows: list[dict[str, Any]], rates: list[float], rtt_ms: float, chunk_tokens: int) -> None:
    """Print a table for each model, with a line for each link."""
    print_line("Shortest prefix (tokens) for which fetching beats prefill, by prefill throughput")
    print_line(f"(chunks of {chunk_tokens} tokens, {rtt_ms:g} ms of latency per fetch)")

    columns: list[Column[Any]] = [Column("link", number=True), Column("delivers", number=True)]
    for rate in rates:
        unit = " tokens/s" if rate == rates[0] else ""
        columns.append(Column(f"{rate:,.0f}{unit}", number=True))

    for name in dict.fromkeys(row["model"] for row in rows):
        cells = [row for row in rows if row["model"] == name]
        print_line(f"\n{name}: {cells[0]['kv_bytes_per_token'] / KIB:.4g} KiB of KV cache per token")
        lines = [_link_line(cells[first : first + len(rates)]) for first in range(0, len(cells), len(rates))]
        print_table(columns, lines)


def _link_line(cells: list[dict[str, Any]]) -> list[str]:
    """The table row for one network link. `cells` holds the link's result for each prefill throughput."""
    first = cells[0]
    bandwidth = f"{first['bytes_per_s'] / GBIT_BYTES:.3g} Gbit/s"
    if first["link"] == MEASURED:
        bandwidth += f" {MEASURED}"

    line = [bandwidth, f"{first['link_tokens_per_s']:,.0f} tokens/s"]
    for cell in cells:
        tokens = cell["crossover_tokens"]
        line.append(NEVER if tokens is None else f"{tokens:,}")
    return line


def _shapes(names: list[str] | None, numbers: tuple[int, int, int], dtype: str) -> dict[str, ModelShape]:
    """The shapes of the given models. Raises `SettingsError` for an unknown model or an incomplete shape."""
    from kvmesh.keys.namespace import DTYPE_BYTES

    if dtype not in DTYPE_BYTES:
        raise SettingsError(f"--dtype {dtype!r}: use one of {', '.join(DTYPE_BYTES)}")

    if not names and not any(numbers):
        names = MODELS_DEFAULT

    shapes = {}
    for name in names or ():
        if name not in MODELS:
            raise SettingsError(
                f"--model {name!r}: use one of {', '.join(MODELS)}, or --layers, --kv-heads, --head-dim"
            )
        known = MODELS[name]
        shapes[name] = ModelShape(known.layers, known.kv_heads, known.head_dim, dtype)

    if any(numbers):
        if not all(numbers):
            raise SettingsError("--layers, --kv-heads and --head-dim belong together: give all three")
        shapes["x".join(map(str, numbers))] = ModelShape(*numbers, dtype)
    return shapes


def _positive(flag: str, values: list[float]) -> list[float]:
    for value in values:
        if not 0 < value < float("inf"):
            raise SettingsError(f"{flag} {value:g}: use a number above 0")
    return values


def _measured_bytes_per_s(peer: str) -> float:
    """The bandwidth of the local agent's reads from `peer`."""
    with open_cluster_client(None, None, config=NO_CONFIG) as client:
        rate: float | None = find_peer(peer, client.nodes()["nodes"])["bytes_per_s"]
    if rate is None:
        raise SettingsError(f"--peer {peer}: no bandwidth measured yet; run `kvmesh bench wire` on both hosts")
    return rate


def loopback_bytes_per_s(chunks: int = MEASURE_CHUNKS, rounds: int = MEASURE_ROUNDS) -> float:
    """Measure the bandwidth, in bytes/s, between two temporary agents on this machine.

    The agents use TCP, as they would between machines. The result is the median over `rounds` gets of `chunks` chunks
    of 1 MiB each. It takes a few seconds, and cleans up the agents and their files.
    """
    import torch

    from kvmesh import connect
    from kvmesh.keys.namespace import Namespace

    space = Namespace(
        model="bench", revision="1", dtype="float32", layers=MIB // 4096, kv_heads=2, head_dim=16, chunk_tokens=16
    )
    chain = space.chain(range(chunks * space.chunk_tokens))

    with Children(inherited=("KVMESH_KEY_FILE", "KVMESH_BULK")) as children:
        first, gossip = start_agent(children, "holder")
        second, _ = start_agent(children, "reader", "--join", gossip)
        with connect(first) as holder, connect(second) as reader:
            (spec,) = space.tensors.values()
            holder.put(space, {key: torch.rand(spec.shape) for key in chain}, pin=True)
            if wait_for(lambda: _is_known(reader, chain), KNOWN_TIMEOUT_S) is None:
                raise DemoError("the two agents did not find each other")

            times_s = [_get_s(reader, space, chain) for _ in range(rounds + 1)][1:]  # round 0 is a warm-up
    return chunks * space.chunk_bytes / statistics.median(times_s)


def start_agent(children: Children, name: str, *flags: str) -> tuple[str, str]:
    """Start a temporary agent as a child process. Returns its Unix socket path and its gossip address."""
    socket = str(children.folder / f"{name}.sock")
    ports = ("--mesh-port", "0", "--gossip-port", "0", "--http-port", "off", "--transports", "zmq")
    files = ("--socket", socket, "--state-dir", str(children.folder), "--memory", "256MiB")
    command = ("-m", "kvmesh.cli", "agent", "--json", "--name", name, "--log-level", "error", *ports, *files, *flags)
    ready = children.start(name, *command).expect(START_TIMEOUT_S)
    return socket, str(ready["gossip_address"])


def _is_known(reader: Mesh, chain: list[bytes]) -> bool:
    return any(holder["run_chunks"] == len(chain) for holder in reader.locate(chain)["holders"])


def _get_s(reader: Mesh, space: Namespace, chain: list[bytes]) -> float:
    start = time.perf_counter()
    with reader.get(space, chain, deadline_s=60) as hit:
        if hit.count < len(chain):
            raise DemoError(f"{hit.count} of {len(chain)} chunks arrived: {hit.reason}")
    took = time.perf_counter() - start
    reader.delete(chain)
    return took
