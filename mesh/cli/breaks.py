"""``kvmesh breaks``: shows the causes of prefix-cache breaks, from a request log or from the routers' counters."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.base.errors import SettingsError
from kvmesh.cli.flags.options import ClusterFlags
from kvmesh.cli.output.printing import (
    Column,
    Document,
    counted,
    human_count,
    print_json,
    print_line,
    print_table,
    printable,
)
from kvmesh.protocol.responses.stats import BreakRow
from kvmesh.protocol.responses.top import RoutingQuality

if TYPE_CHECKING:
    from kvmesh.prompts.breaks.detector import Break

COLUMNS: tuple[Column[Any], ...] = (
    Column("model", lambda row: row.get("model", ""), name=True),
    Column("cause", lambda row: row["cause"]),
    Column("requests", lambda row: human_count(row["requests"]), number=True),
    Column("lost tokens", lambda row: human_count(row["lost_tokens"]), number=True),
    Column("clients", lambda row: ", ".join(row.get("clients", ())), listing=True),
)
TEXT_COLUMNS = 80
LOG_LIMITS = (
    "A log does not show what the chat template does, such as dropping earlier thinking. The routers see that: run "
    "`kvmesh breaks` without a log."
)
LOG_ESTIMATES = "Lost tokens are a lower bound, estimated from the texts' lengths."
LOG_SYSTEM_APPENDED = "system_appended is a break only if the template takes no later system message."


def breaks(
    logs: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="[LOG]...",
            help="Files or folders with requests in their order: JSON, JSON lines, LiteLLM's log, HAR. '-' is stdin.",
        ),
    ] = None,
    *,
    cluster: ClusterFlags,
) -> int:
    """Show why prompts lose their cached prefix.

    A break is a request that continues a conversation, but has changed its prefix. With a log, this needs no
    cluster, and shows an example of each cause. Without one, it shows what the routers have counted.
    """
    if logs:
        _analyse_logs(logs, as_json=cluster.as_json)
        return 0

    with cluster.open() as client:
        top = client.top()
    causes = top["breaks"]
    if causes is None:
        raise SettingsError("no router reports prefix breaks: start `kvmesh router`, or pass a request log")

    if cluster.as_json:
        print_json({"causes": causes, "routing": top["routing"]})
    else:
        _print_counts(causes, top["routing"])
    return 0


def _analyse_logs(paths: list[Path], *, as_json: bool) -> None:
    from kvmesh.cli.inputs.request_files import RequestLog
    from kvmesh.prompts.breaks.log import analyse

    with ExitStack() as stack:
        logs = [RequestLog(path, stack) for path in paths]
        listed = stack.enter_context(tempfile.TemporaryFile("w+"))  # the list of breaks may exceed memory

        def note(prefix_break: Break) -> None:
            if as_json:
                separator = "," if listed.tell() else ""
                listed.write(f"{separator}\n    {json.dumps(prefix_break._asdict())}")

        document = analyse(lambda: chain.from_iterable(logs), note)
        document["skipped_files"] = [str(file) for log in logs for file in log.skipped]
        if not as_json:
            _print_analysis(document)
            return

        sys.stdout.write(json.dumps(document, indent=2).removesuffix("\n}") + ',\n  "breaks": [')
        listed.seek(0)
        shutil.copyfileobj(listed, sys.stdout)
        print_line("\n  ]\n}")


def _print_analysis(document: Document) -> None:
    print_line(f"{counted(document['requests'], 'request')}; {document['continued']:,} continue a chat\n")
    notes = [f"{counted(row['requests'], 'request')}: {row['why']}." for row in document["unseen"]]
    skipped = document["skipped_files"]
    if skipped:
        notes.append(f"{counted(len(skipped), 'file')} without readable requests skipped, such as {skipped[0]}.")

    if document["causes"]:
        _print_causes(document["causes"])
        notes.append(LOG_ESTIMATES)
    elif not document["continued"]:
        print_line("nothing could be compared: no request continues an earlier one")
    elif notes:
        print_line("no prefix breaks were found in the parts that could be read")
    else:
        print_line("no prefix breaks were found in the requests")

    if any(row["cause"] == "system_appended" for row in document["causes"]):
        notes.append(LOG_SYSTEM_APPENDED)
    _print_notes([*notes, LOG_LIMITS])


def _print_counts(causes: list[BreakRow], routing: RoutingQuality | None) -> None:
    if causes:
        _print_causes(causes)
    elif routing is None:
        print_line("no prefix breaks were counted, but the routers report no recent prompts")
    else:
        print_line("the routers have counted no prefix breaks")

    if routing is not None and routing["unreported_share"]:
        share = routing["unreported_share"]
        _print_notes([f"Engines report no keys for {share:.0%} of the prompts, so template_changed is not seen there."])


def _print_causes(causes: Sequence[Document]) -> None:
    from kvmesh.prompts.breaks.detector import ADVICE

    print_table(COLUMNS, causes)
    for cause, row in {row["cause"]: row for row in causes}.items():
        print_line("\n" + _wrapped(f"{cause}: {ADVICE.get(cause, '')}"))
        if example := row.get("example"):
            print_line("  Request {request} after request {previous}, {part}:".format_map(example))
            print_line("  - {before!r}\n  + {after!r}".format_map(example))


def _print_notes(notes: list[str]) -> None:
    print_line("\n" + "\n".join(_wrapped(f"note: {printable(note)}") for note in notes))


def _wrapped(text: str) -> str:
    return textwrap.fill(text, TEXT_COLUMNS, subsequent_indent="  ", break_on_hyphens=False)
