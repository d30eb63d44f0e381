"""``kvmesh explain``: why the chunks of a prompt were not found, and the last gets of a node's engines."""

from __future__ import annotations

import functools
import sys
from itertools import groupby
from typing import Annotated

import typer

from kvmesh.cli.files import STDIN, chain_of_tokens, read_space, read_tokens
from kvmesh.cli.options import (
    MODEL_IGNORED,
    AgentSocket,
    AsJson,
    ClusterFlags,
    Keys,
    ModelName,
    SpaceFile,
    TokensFile,
    open_mesh,
    read_chunks,
    served,
)
from kvmesh.cli.output import (
    NOTHING,
    Column,
    Document,
    counted,
    human_age,
    human_bytes,
    human_count,
    human_duration,
    print_json,
    print_line,
    print_note,
    print_table,
    printable,
)
from kvmesh.limits import GET_DEADLINE_DEFAULT_S
from kvmesh.protocol.reasons import SOURCES
from kvmesh.transport.errors import SettingsError


def explain(
    *,
    tokens: TokensFile = None,
    text: Annotated[
        str | None,
        typer.Option(metavar="TEXT", help="The prompt as text, instead of --tokens. '-' reads it from stdin."),
    ] = None,
    tokenizer: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="With --text: the model's folder or its name. Default: that of --model."),
    ] = None,
    model: ModelName = None,
    space: SpaceFile = None,
    last: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Show the last N requests of the node's engines instead.")
    ] = None,
    deadline: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, help="How long the get would wait.")
    ] = GET_DEADLINE_DEFAULT_S,
    prefill_rate: Annotated[
        float | None,
        typer.Option(metavar="TOKENS/S", help="How fast the engine computes. Default: what the node's engines tell."),
    ] = None,
    cluster: ClusterFlags,
) -> int:
    """Show what a get of a prompt would give now, and why no more.

    vLLM tells its agent what it stores. For another engine, add --space.

    "fetching" and "computing" are the times that these take; what was not measured yet is assumed, and marked with "~".

    \b
    Why a chunk is not there:
      absent                 no node has stored it, as far as is known
      evicted                the last node that had it needed the room
      other_namespace        nodes have it in another dtype, revision, ...
      holder_gone            the node that had it failed, left or is silent
      slower_than_computing  fetching it would take longer than computing it
      deadline               it did not arrive in time
      no_room                this node's memory is full of chunks in use
      damaged                its bytes did not match its checksum
      late                   it was stored after the engine's last lookup
    """
    if last is not None:
        if tokens or space or model or text is not None:
            raise SettingsError("--last shows gets that were made: it takes no prompt")
        with cluster.open() as client:
            return _show_gets(client.last_gets(last), as_json=cluster.as_json)
    if tokens is not None and text is not None:
        raise SettingsError("--tokens and --text exclude each other: give the one that is the prompt")
    if tokens is None and text is None:
        raise SettingsError("name a prompt with --tokens T.json or --text TEXT, or see the last gets with --last 20")
    if prefill_rate is not None and not 0 < prefill_rate < float("inf"):
        raise SettingsError(f"--prefill-rate {prefill_rate:g}: give tokens a second, more than 0")
    token_ids = read_tokens(tokens) if tokens is not None else []
    namespace = read_space(space) if space is not None else None
    with cluster.open() as client:
        if namespace is None:
            model, namespace = served(client.models(), model)
        elif model is not None and text is None:
            print_note(MODEL_IGNORED)
        if text is not None:
            token_ids = _encoded(text, tokenizer or model)
        chain = chain_of_tokens(namespace, token_ids, "the text" if tokens is None else f"--tokens {tokens}")
        document = client.explain(namespace, chain, deadline_s=deadline, prefill_tokens_per_s=prefill_rate)
    if cluster.as_json:
        print_json(document)
    else:
        _print(document)
    return 0 if document["found"] else 1


def _encoded(text: str, tokenizer: str | None) -> list[int]:
    """The tokens of a text, as in an engine that serves the model."""
    if tokenizer is None:
        raise SettingsError("--text with --space needs --tokenizer: the folder or the name of the model")
    if text == str(STDIN):
        text = sys.stdin.read()
    try:
        from transformers import AutoTokenizer
    except ImportError:
        raise SettingsError("--text needs transformers: `pip install transformers`, or give --tokens") from None
    try:
        token_ids: list[int] = AutoTokenizer.from_pretrained(tokenizer).encode(text)
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0].rstrip(": .")
        raise SettingsError(
            f"{tokenizer!r} has no tokenizer that can be loaded ({reason}): give --tokenizer the model's folder or name"
        ) from None
    return token_ids


def inspect(
    *,
    tokens: TokensFile = None,
    space: SpaceFile = None,
    model: ModelName = None,
    key: Keys = None,
    label: Annotated[str, typer.Option(metavar="TEXT", help="The chunks with this label, instead of a prompt.")] = "",
    agent: AgentSocket = None,
    as_json: AsJson = False,
) -> int:
    """Show what the local node knows of each chunk of a prompt.

    "made by" is a process of this host, or the node from which the chunk came. "saved" is the time that engines did not
    compute because of it.
    """
    named = None if label else read_chunks(tokens, space, key, model)
    with open_mesh(agent) as mesh:
        document = mesh.inspect([] if named is None else named(mesh), label=label)
    here = [chunk for chunk in document["chunks"] if chunk["tier"] is not None]
    if as_json:
        print_json(document)
    elif here:
        print_table(INSPECT_COLUMNS, list(enumerate(document["chunks"])))
    else:
        print_note(f"{document['node']} has no chunk {f'with the label {label!r}' if label else 'of this prompt'}")
    return 0 if here else 1


def _state(chunk: Document) -> str:
    words = [chunk["tier"], *(name for name in ("pinned", "kept") if chunk[name]), chunk["recipe"]]
    return ", ".join(filter(None, words))


INSPECT_COLUMNS = (
    Column("chunk", lambda row: str(row[0]), number=True),
    Column("label", lambda row: row[1]["label"] or NOTHING, name=True, wide=True),
    Column("bytes", lambda row: human_bytes(row[1].get("bytes")), number=True),
    Column("made", lambda row: human_age(row[1].get("age_s")), number=True),
    Column("made by", lambda row: row[1].get("maker") or NOTHING, name=True),
    Column("reads", lambda row: human_count(row[1].get("reads")), number=True),
    Column("saved", lambda row: human_duration(row[1].get("saved_s")), number=True),
    Column("state", lambda row: _state(row[1]) if row[1]["tier"] else "not here", name=True),
)


COLUMNS = (
    Column("chunks"),
    Column("a get would"),
    Column("held by", name=True),
    Column("fetching", number=True),
    Column("computing", number=True),
    Column("why not", name=True),
)


def _print(document: Document) -> None:
    """Print the answer. Consecutive chunks with the same answer are one line."""
    rows = []
    first = 0
    for (does, holders, why), group in groupby(document["by_chunk"], key=_cells):
        chunks = list(group)
        end = first + len(chunks)
        span = str(first) if len(chunks) == 1 else f"{first}-{end - 1}"
        rows.append([span, f"{does} it", holders, _sum(chunks, "fetch"), _sum(chunks, "prefill"), why])
        first = end
    print_table(COLUMNS, rows)
    print_line("")
    node, local = document["node"], document["local"]
    found = f"{document['found'] or 'none'} of {counted(document['chunks'], 'chunk')}"
    if label := document.get("label"):
        found += f" of {label!r}"
    if local is None:
        print_line(printable(f"as {node} sees it, a node that has none of it could fetch {found}"))
    else:
        here = f", {human_count(local)} of them from its own memory" if local else ""
        print_line(printable(f"a get at {node} would give {found} now{here}"))
    if not document["map_complete"]:
        print_note("its map is not complete: what it does not know of may be there")


def _cells(chunk: Document) -> tuple[str, str, str]:
    more = chunk["copies"] - len(chunk["holders"])
    holders = ", ".join(chunk["holders"]) + (f" and {more} more" if more > 0 else "")
    return chunk["does"], holders or NOTHING, NOTHING if chunk["reason"] is None else _why_not(chunk)


def _sum(chunks: list[Document], name: str) -> str:
    times = [chunk[f"{name}_s"] for chunk in chunks]
    mark = "~" if any(name in chunk["assumed"] for chunk in chunks) else ""
    return NOTHING if None in times else mark + human_duration(sum(times))


def _why_not(miss: Document, chunks: str = "") -> str:
    """A reason with its details. `chunks`: the number of chunks that have it, as text."""
    facts = [f"{name} is {value} there" for name, value in miss["differs"].items()]
    if miss["node"] is not None:
        facts.append(miss["node"] if miss["age_s"] is None else f"{miss['node']}, {human_age(miss['age_s'])} ago")
    return f"{miss['reason']}{chunks}" + (f" ({', '.join(facts)})" if facts else "")


def _show_gets(document: Document, *, as_json: bool) -> int:
    if as_json:
        print_json(document)
    elif document["gets"]:
        are_requests = all(get.get("prompt_tokens") for get in document["gets"])
        print_table(REQUEST_COLUMNS if are_requests else GET_COLUMNS, document["gets"])
    else:
        print_note(f"no engine of {document['node']} has asked for anything yet")
    return 0 if document["gets"] else 1


GET_COLUMNS = (
    Column("ago", lambda get: human_age(get["age_s"]), number=True),
    Column("engine", lambda get: str(get["engine_pid"]), number=True, wide=True),
    Column("call", lambda get: get["kind"]),
    Column("model", lambda get: get["model"], name=True, wide=True),
    Column("chunks", lambda get: human_count(get["chunks"]), number=True),
    Column("found", lambda get: human_count(get["found"]), number=True),
    Column("fetched", lambda get: human_count(get["fetched"]), number=True),
    Column("took", lambda get: human_duration(get["took_s"]), number=True),
    Column("why no more", lambda get: _why_no_more(get), name=True),
)


def _tokens(source: str, request: Document) -> str:
    return human_count(request["prompt_tokens"][source])


REQUEST_COLUMNS = (
    GET_COLUMNS[0],
    Column("pid", lambda request: str(request["engine_pid"]), number=True, wide=True),
    Column("call", lambda request: request["kind"], wide=True),
    *(Column(source, functools.partial(_tokens, source), number=True) for source in SOURCES),
    Column("load", lambda request: human_duration(request["took_s"] or None), number=True),
    GET_COLUMNS[-1],
)
"""The prompt tokens of each request by source."""


def _why_no_more(get: Document) -> str:
    if not get["model"]:
        return "the engine has no namespace yet: see its log"
    if not get["chunks"] and "chunk_tokens" in get:  # an older agent does not send it
        return f"shorter than a chunk of {get['chunk_tokens']} tokens"
    return ", ".join(_why_not(miss, f":{human_count(miss['chunks'])}") for miss in get["misses"]) or NOTHING
