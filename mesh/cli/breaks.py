"""``kvmesh breaks``: why the prefixes of conversations change, in a log of requests or at the routers."""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvmesh.cli.options import ClusterFlags
from kvmesh.cli.output import Column, Document, counted, human_count, print_json, print_line, print_table
from kvmesh.cli.request_files import Request, RequestLog
from kvmesh.transport.errors import SettingsError

if TYPE_CHECKING:
    from kvmesh.breaks.detector import Break
    from kvmesh.breaks.parts import Parts

COLUMNS = (
    Column("model", lambda row: row.get("model", ""), name=True),
    Column("cause", lambda row: row["cause"]),
    Column("requests", lambda row: human_count(row["requests"]), number=True),
    Column("lost tokens", lambda row: human_count(row["lost_tokens"]), number=True),
)
CHARS_BEFORE, CHARS_SHOWN = 20, 52


def breaks(
    logs: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[LOG]...", help="Requests in their order, as `warm` reads them. '-' is stdin."),
    ] = None,
    *,
    cluster: ClusterFlags,
) -> int:
    """Show why prompts lose their cached prefix.

    A break is a request that continues a conversation, but has changed its beginning. With a log, this needs no
    cluster, and shows an example of each cause. Without one, it shows what the routers have counted.
    """
    if not logs:
        with cluster.open() as client:
            causes = client.top().get("breaks")
        if causes is None:
            raise SettingsError("no router analyses breaks: start `kvmesh router`, or pass a log of requests")
        (print_json if cluster.as_json else _print)({"causes": causes})
        return 0
    with ExitStack() as stack:
        opened = [RequestLog(path, stack) for path in logs]
        listed = stack.enter_context(tempfile.TemporaryFile("w+"))  # there may be more breaks than memory

        def note(found: Break) -> None:
            listed.write(f"{',' * bool(listed.tell())}\n    {json.dumps(found._asdict())}")

        document = _analyse(lambda: (one for log in opened for one in log), note if cluster.as_json else bool)
        if cluster.as_json:
            sys.stdout.write(json.dumps(document, indent=2).removesuffix("\n}") + ',\n  "breaks": [')
            listed.seek(0)
            shutil.copyfileobj(listed, sys.stdout)
            print_line("\n  ]\n}")
        else:
            print_line(f"{counted(document['requests'], 'request')}; {document['continued']:,} continue a chat\n")
            _print(document)
    return 0


def _analyse(read: Callable[[], Iterator[tuple[str, Request]]], on_break: Callable[[Break], object]) -> dict[str, Any]:
    """Reads the log a second time for the texts of the examples."""
    from kvmesh.breaks.detector import ADVICE, BreakDetector

    detector, requests, tokens, examples = BreakDetector(), Counter[str](), Counter[str](), dict[str, "Break"]()
    for where, request in read():
        scope = json.dumps([request.get("cache_salt"), request.get("prompt_cache_key")]).encode()
        if (found := detector.add(scope, _parts(where, request))[1]) is not None:
            on_break(found)
            requests[found.cause] += 1
            tokens[found.cause] += found.lost_tokens
            examples.setdefault(found.cause, found)
    wanted = {number for one in examples.values() for number in (one.previous, one.request)}
    numbered = zip(range(1, max(wanted, default=0) + 1), read(), strict=False)
    parts = {number: _parts(*item) for number, item in numbered if number in wanted}
    causes = [
        {"cause": cause, "requests": requests[cause], "lost_tokens": lost, "advice": ADVICE[cause]}
        | {"example": _example(examples[cause], parts)}
        for cause, lost in tokens.most_common()
    ]
    return {"requests": detector.requests, "continued": detector.continued, "causes": causes}


def _parts(where: str, request: Request) -> Parts:
    import msgspec

    from kvmesh.breaks.parts import parts_of
    from kvmesh.routing.body import Body

    try:
        return parts_of(msgspec.convert(request, Body))
    except (msgspec.ValidationError, UnicodeError, RecursionError, TypeError, AttributeError) as error:
        raise SettingsError(f"{where} is no valid request: {error}") from None


def _example(found: Break, parts: dict[int, Parts]) -> dict[str, Any]:
    texts = [parts[number].text(found.part) for number in (found.previous, found.request)]
    start = max(len(os.path.commonprefix(texts)) - CHARS_BEFORE, 0)  # noqa: RUF071 - these are no paths
    before, after = (text[start : start + CHARS_SHOWN] for text in texts)
    return found._asdict() | {"before": before, "after": after}


def _print(document: Document) -> None:
    from kvmesh.breaks.detector import ADVICE

    if not document["causes"]:
        print_line("no prefix breaks were found")
        return
    print_table(COLUMNS, document["causes"])
    for cause, row in {row["cause"]: row for row in document["causes"]}.items():
        print_line("\n" + textwrap.fill(f"{cause}: {ADVICE.get(cause, '')}", 80, subsequent_indent="  "))
        if example := row.get("example"):
            print_line("  Request {request} after request {previous}, {part}:".format_map(example))
            print_line("  - {before!r}\n  + {after!r}".format_map(example))
