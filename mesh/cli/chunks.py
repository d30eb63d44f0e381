"""``kvmesh put``, ``get``, ``pin``, ``unpin`` and ``evict``: manage the chunks of the local node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import GET_DEADLINE_DEFAULT_S
from kvmesh.base.wording import listed
from kvmesh.cli.flags import options
from kvmesh.cli.flags.options import (
    SPACE,
    TOKENS,
    AgentSocket,
    AsJson,
    ConfigFile,
    Keys,
    ModelName,
    SpaceFile,
    TokensFile,
)
from kvmesh.cli.inputs.files import read_space_and_chain
from kvmesh.cli.output.printing import ERROR, counted, human_bytes, print_json, print_line, print_note
from kvmesh.config.settings import parse_duration

if TYPE_CHECKING:
    from kvmesh.client.mesh import Mesh

Label = Annotated[
    str, typer.Option("--label", metavar="TEXT", help="A label for the chunks, shown by 'kvmesh top --by saved'.")
]


def put(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A safetensors file with tensors chunk.INDEX.NAME.")],
    tokens: Annotated[Path, TOKENS],
    space: Annotated[Path, SPACE],
    pin: Annotated[bool, typer.Option("--pin", help="Protect the chunks from eviction until unpinned.")] = False,
    ttl: Annotated[
        float | None, typer.Option(metavar="SECONDS", help="Expire the chunks after this time.", show_default="never")
    ] = None,
    label: Label = "",
    agent: AgentSocket = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> int:
    """Store chunks from a safetensors file on the local node."""
    if ttl is not None and not ttl > 0:
        raise SettingsError(f"--ttl {ttl}: use a number of seconds above 0")
    namespace, chain = read_space_and_chain(tokens, space)
    from kvmesh.cli.inputs.chunkfile import open_chunks

    with open_chunks(file, namespace, chain) as chunks, options.open_mesh(agent, config) as mesh:
        fills = {key: chunks.fill(index) for index, key in enumerate(chain[: chunks.chunks])}
        result = mesh.put(namespace, fills, pin=pin, ttl_s=ttl, label=label)
        node = mesh.node

    if as_json:
        document = {
            "node": node,
            "namespace": namespace.id,
            "chunks": len(fills),
            "stored": result.stored,
            "existed": result.existed,
            "refused": result.refused,
            "bytes_stored": result.bytes_stored,
        }
        print_json(document)
    else:
        print_line(
            f"{counted(result.stored, 'chunk')} stored on {node} ({human_bytes(result.bytes_stored)}), "
            f"{result.existed:,} existed, {result.refused:,} refused"
        )

    if result.refused:
        print_note(
            f"{node} refused {result.refused:,} of {counted(len(fills), 'chunk')}: its cache is full of chunks "
            "that are pinned, in use or from this put; put fewer, unpin some, or start the agent with more --memory"
        )
        return 1
    return 0


def get(
    tokens: Annotated[Path, TOKENS],
    space: Annotated[Path, SPACE],
    out: Annotated[Path, typer.Option(metavar="FILE", help="The safetensors file to write.")],
    deadline: Annotated[
        float, typer.Option(metavar="SECONDS", help="How long to wait for chunks from peers.")
    ] = GET_DEADLINE_DEFAULT_S,
    agent: AgentSocket = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> int:
    """Write a prompt's cached prefix to a safetensors file."""
    if not 0 <= deadline < float("inf"):
        raise SettingsError(f"--deadline {deadline}: use a number of seconds, 0 or more")
    namespace, chain = read_space_and_chain(tokens, space)
    from kvmesh.cli.inputs.chunkfile import save_chunks

    with options.open_mesh(agent, config) as mesh, mesh.get(namespace, chain, deadline_s=deadline) as hit:
        count = hit.count
        reason = hit.reason
        why = ", ".join(dict.fromkeys(hit.missing))
        fetched = hit.fetched
        moved = hit.bytes_moved
        written = 0
        if count:
            written = save_chunks(out, namespace, chain[:count], [hit[index] for index in range(count)])

    if as_json:
        document = {
            "namespace": namespace.id,
            "chunks": len(chain),
            "found": count,
            "fetched": fetched,
            "bytes_moved": moved,
            "reason": reason,
            "file": str(out) if count else None,
            "file_bytes": written,
        }
        print_json(document)
    elif count:
        print_line(
            f"{count:,} of {counted(len(chain), 'chunk')} written to {out} ({human_bytes(written)}); "
            f"{fetched:,} fetched from peers ({human_bytes(moved)})"
        )

    if not count:
        print_note(f"0 of {len(chain):,} chunks found ({why}); {out} was not written")
    elif count < len(chain):
        print_note(f"the other {counted(len(chain) - count, 'chunk')} did not arrive: {why}")
    return 0 if count else 1


@dataclass(frozen=True)
class LocalChunks:
    """The flags shared by pin, unpin and evict, which select chunks on the local node."""

    tokens: TokensFile = None
    space: SpaceFile = None
    model: ModelName = None
    key: Keys = None
    agent: AgentSocket = None
    config: ConfigFile = None
    as_json: AsJson = False

    def change(self, done: str, do: Callable[[Mesh, list[bytes]], tuple[int, str]], *, shown: str = "") -> int:
        """Apply `do` to the selected chunks, print the result, and return the exit code.

        `done`: the name of the count's field in the JSON output, such as "pinned".
        `do`: the operation. It returns the number of chunks that it changed, and an error message or "".
        `shown`: the verb for the text output; `done` by default.
        """
        select = options.read_chunks(self.tokens, self.space, self.key, self.model, changes=True)
        with options.open_mesh(self.agent, self.config) as mesh:
            chain = select(mesh)
            count, problem = do(mesh, chain)
            node = mesh.node

        if self.as_json:
            document = {"node": node, "chunks": len(chain), done: count}
            if problem:
                document["problem"] = problem
            print_json(document)
        elif count or problem:
            print_line(f"{count:,} of {counted(len(chain), 'chunk')} {shown or done} on {node}")
        else:
            print_note(f"0 of {len(chain):,} chunks {done} on {node}: none is cached there, or none needed the change")

        if problem:
            print_note(problem)
            return ERROR
        return 0 if count else 1


def pin(
    *,
    chunks: LocalChunks,
    keep: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Retention time, such as 10m or 24h.", show_default="until unpinned"),
    ] = None,
    label: Label = "",
) -> int:
    """Protect chunks on the local node from eviction.

    With --keep, retention is limited to a fraction of the cache (the agent's --keep-share, half by default). Beyond
    that, the least recently used chunks become evictable again. The exit code is 2 if fewer are retained than asked,
    or if --label is new for chunks while a known disk is absent.
    """
    keep_s = None if keep is None else parse_duration(keep, flag="--keep")

    def do(mesh: Mesh, chain: list[bytes]) -> tuple[int, str]:
        problem = _label_copies(mesh, chain, label) if label else ""
        held = mesh.pin(chain, keep_s=keep_s, label=label)
        if not (keep_s and held):
            return held, problem

        kept = mesh.count_retained(chain)
        if kept == len(chain):
            return held, problem
        why = "raise --keep-share, --memory or --disk" if kept < held else "the others are not on this node"
        shortfall = f"only {kept:,} of {counted(len(chain), 'chunk')} are retained: {why}"
        return kept, "; ".join(filter(None, (shortfall, problem)))

    return chunks.change("pinned", do, shown="retained" if keep_s else "")


def _label_copies(mesh: Mesh, chain: list[bytes], label: str) -> str:
    """Give the label to all copies of the chunks. Returns a message if an absent disk may have some without it."""
    from kvmesh.client.arguments import check_label
    from kvmesh.protocol.blobs import pack_keys
    from kvmesh.protocol.queries.purges import LabelCopiesQuery

    check_label(label)
    absent = mesh._ask(LabelCopiesQuery(pack_keys(chain), label))["absent"]  # noqa: SLF001 - no public API
    if not absent:
        return ""
    return f"copies on absent disks may lack the label ({listed(absent)}): repeat the command when they are back"


def unpin(chunks: LocalChunks) -> int:
    """Make pinned chunks on the local node evictable again."""
    return chunks.change("unpinned", lambda mesh, chain: (mesh.unpin(chain), ""))


def evict(chunks: LocalChunks) -> int:
    """Delete chunks from the local node. Other nodes keep theirs: see 'kvmesh purge'."""

    def do(mesh: Mesh, chain: list[bytes]) -> tuple[int, str]:
        count, away = mesh.delete_checked(chain)
        return count, "; ".join(
            f"the disk {path} is unavailable and may still have the chunks: repeat this when it is back"
            for path in away
        )

    return chunks.change("evicted", do)
