"""``kvmesh purge``: deletes a model's, a tenant's, a salt's or a label's chunks on every node."""

from __future__ import annotations

import shutil
import sys
import textwrap
from typing import Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.base.wording import listed
from kvmesh.cli.flags.options import ClusterFlags
from kvmesh.cli.output.printing import (
    ERROR,
    Column,
    Document,
    counted,
    human_bytes,
    human_count,
    print_json,
    print_line,
    print_note,
    print_table,
    printable,
)

COLUMNS: tuple[Column[Any], ...] = (
    Column("node", lambda node: node["name"], name=True),
    Column("chunks", lambda node: human_count(node["chunks"]), number=True),
    Column("bytes", lambda node: human_bytes(node["bytes"]), number=True),
)
NOT_RECORDED = (
    "no node has a --state-dir or a disk that outlives its container, so the purge is forgotten when all have stopped: "
    "give one node a persistent --state-dir"
)


def purge(
    *,
    model: Annotated[
        str | None, typer.Option(metavar="NAME", help="A served model, with its LoRA adapters and encoder outputs.")
    ] = None,
    tenant: Annotated[str | None, typer.Option(metavar="NAME", help="A tenant, with all of its salts.")] = None,
    salt: Annotated[str | None, typer.Option(metavar="TEXT", help="A cache_salt, in any tenant.")] = None,
    label: Annotated[str | None, typer.Option(metavar="TEXT", help="The prompts that were given this label.")] = None,
    everything: Annotated[bool, typer.Option("--all", help="Every chunk.")] = False,
    unattributed: Annotated[
        bool, typer.Option("--unattributed", help="Also delete the chunks whose owner is not known.")
    ] = False,
    gone: Annotated[
        list[str] | None,
        typer.Option(metavar="NODE", help="An absent node that will not come back with its disks. Repeatable."),
    ] = None,
    gone_ephemeral: Annotated[
        bool,
        typer.Option(
            "--gone-ephemeral",
            help="--gone for each absent host with --ephemeral-disks.",
        ),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would be deleted.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    timeout: Annotated[float, typer.Option(metavar="SECONDS", help="How long to wait for the erasure.")] = 3600,
    cluster: ClusterFlags,
) -> int:
    """Delete and erase chunks on every node, and in its engines.

    Select them with one of --model, --tenant, --salt, --label and --all. Pinned chunks and shared prefixes are deleted
    too. The purge is recorded, and absent hosts follow it when they return. The exit code is 0 if all known hosts have
    erased the matches, also if nothing matched. It is 1 if nothing matched and the name is a known tenant or salt that
    another flag selects, and 2 if a host or an engine has yet to follow, or after an error.
    """
    selector = _selector({"model": model, "tenant": tenant, "salt": salt, "label": label, "all": everything or None})
    if not (yes or dry_run) and (cluster.as_json or not sys.stdin.isatty()):
        raise SettingsError("a purge cannot be undone: confirm it with --yes, or preview it with --dry-run")

    ((flag, value),) = selector.items()
    selection = {"all": "--all", "salt": "that --salt"}.get(flag, f"--{flag} {value!r}")  # a salt is a secret
    may_be_typo = not (everything or gone or gone_ephemeral)
    arguments: dict[str, Any] = selector | {
        "unattributed": unattributed,
        "gone": gone or (),
        "gone_ephemeral": gone_ephemeral,
        "timeout_s": timeout,
    }

    with cluster.open() as client:
        if dry_run or not yes:
            preview = client.purge(**arguments, dry_run=True)
            code = _show(preview, selection, dry_run=True, as_json=cluster.as_json, may_be_typo=may_be_typo)
            if dry_run:
                return code
            if input("Purge? This cannot be undone. [y/N] ").strip().lower() not in ("y", "yes"):
                print_note("nothing was deleted")
                return 1

        result = client.purge(**arguments)

    code = _show(result, selection, dry_run=False, as_json=cluster.as_json, may_be_typo=may_be_typo)
    if not result["recorded"]:
        print_note(NOT_RECORDED)
    return code


def _selector(flags: dict[str, Any]) -> dict[str, Any]:
    """The selection flag that was given. Raises `SettingsError` unless there is exactly one, with a non-empty value."""
    given = {name: value for name, value in flags.items() if value is not None}
    if len(given) != 1:
        raise SettingsError("select the chunks with exactly one of --model, --tenant, --salt, --label and --all")

    ((name, value),) = given.items()
    if value == "":
        raise SettingsError(f"--{name} is empty: give it a value")
    return given


def _print_counts(document: Document, *, dry_run: bool) -> None:
    """Print the chunks by agent, their total, and the agents that have confirmed."""
    print_table(COLUMNS, [node for node in _present(document) if node["is_agent"]])
    if document["departed"] and not _waits_for_departed(document):
        hosts = counted(len(document["departed"]), "ephemeral host")
        _print_wrapped(f"{hosts} {'would be ' * dry_run}declared gone: {', '.join(document['departed'])}")

    total = f"{counted(document['chunks'], 'chunk')} ({human_bytes(document['bytes'])})"
    if dry_run:
        print_line(f"{total} would be deleted")
        return

    names = document["confirmed"]
    agents = f"{counted(len(names), 'agent')}: {', '.join(names)}" if names else "no agent"
    print_line("the purge is recorded")
    print_line(f"{total} deleted")
    _print_wrapped(f"confirmed by {agents}")


def _print_wrapped(text: str) -> None:
    width = shutil.get_terminal_size().columns
    print_line(textwrap.fill(printable(text), width, break_long_words=False, break_on_hyphens=False))


def _present(document: Document) -> list[Document]:
    """The nodes without the departed ephemeral hosts, of which there may be thousands."""
    departed = set(document["departed"])
    return [node for node in document["nodes"] if node["name"] not in departed]


def _waits_for_departed(document: Document) -> bool:
    return len(_present(document)) < len(document["nodes"])


def _show(document: Document, selection: str, *, dry_run: bool, as_json: bool, may_be_typo: bool) -> int:
    if as_json:
        print_json(document)
    else:
        _print_counts(document, dry_run=dry_run)

    shared = sum(node["shared"] for node in document["nodes"])
    if shared:
        print_note(f"{shared:,} of them are shared prefixes with too many labels to track, so they match any label")
    if document["chunks"] == shared:
        hint = "; check the spelling" if may_be_typo and document["complete"] else ""
        if hint and document["similar"]:
            hint += f": did you mean {' or '.join(map(repr, document['similar']))}?"
        if document["other_flag"]:
            hint = f", but that name is a known {document['other_flag']}: did you mean --{document['other_flag']}?"
        which = "other" if shared else "cached"
        print_note(f"no {which} chunk matches {selection}{hint}")

    if _waits_for_departed(document):
        hosts = counted(len(document["departed"]), "departed host")
        remedy = "a host erases them if it returns. For hosts that are gone for good, pass --gone-ephemeral"
        print_note(printable(f"{hosts} may still have matches ({listed(document['departed'])}): {remedy}"))

    for node in _present(document):
        if node["problem"]:
            risk = "may still have matches" if node["is_agent"] else "cannot list all agents"
            print_note(printable(f"{node['name']} {risk}: {node['problem']}"))
        if node["unattributed"]:
            chunks = counted(node["unattributed"], "chunk")
            print_note(printable(f"{node['name']} has {chunks} of unknown owner: --unattributed deletes them too"))
        for engine in node["engines"]:
            print_note(printable(f"on {node['name']}, {engine}"))

    if not document["complete"]:
        return ERROR
    return 1 if document["other_flag"] else 0
