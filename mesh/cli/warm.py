"""``kvmesh warm``: has an engine prefill documents before requests need them."""

from __future__ import annotations

import os
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvmesh.base.errors import SettingsError, UnreachableError
from kvmesh.cli.flags import options
from kvmesh.cli.flags.options import API_KEY, AgentSocket, AsJson, ConfigFile
from kvmesh.cli.inputs.files import read_text
from kvmesh.cli.output.printing import counted, human_bytes, human_duration, print_json, print_line, print_note
from kvmesh.cli.output.progress import Progress
from kvmesh.config.settings import parse_duration

if TYPE_CHECKING:
    from kvmesh.client.warm import Warmed

FORMATS = ("auto", "text", "requests")
FAILURES_SHOWN_MAX = 10


def warm(
    files: Annotated[
        list[Path], typer.Argument(metavar="FILE", help="Text documents, or requests as JSON or JSON lines; also .gz.")
    ],
    engine: Annotated[str, typer.Option(metavar="URL", help="The engine's URL, such as http://127.0.0.1:8000.")],
    system: Annotated[
        Path | None, typer.Option(metavar="SYSTEM.txt", help="A file with the exact system prompt of real requests.")
    ] = None,
    keep: Annotated[
        str | None,
        typer.Option(metavar="TIME", help="Retention time of the documents, such as 24h.", show_default="none"),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="The served model name. It also replaces a request's model that the engine does not serve.",
            show_default="the engine's first model",
        ),
    ] = None,
    label: Annotated[
        str, typer.Option(metavar="TEXT", help="A label for the cached chunks.", show_default="each file's name")
    ] = "",
    form: Annotated[
        str, typer.Option("--format", metavar="auto|text|requests", help="What the files are; auto: by their content.")
    ] = "auto",
    agent: AgentSocket = None,
    config: ConfigFile = None,
    as_json: AsJson = False,
) -> int:
    """Warm the cache by having an engine prefill documents.

    Each document is sent as a user message after the system prompt, so later requests with that prefix hit the cache.
    Cached documents are skipped: run the command again to resume. Other requests take priority. With --keep, the exit
    code is 1 if fewer chunks are retained than asked for.

    If the engine needs an API key, set the environment variable KVMESH_ENGINE_API_KEY.
    """
    from kvmesh.cli.inputs.request_files import DocumentFile

    keep_s = None if keep is None else parse_duration(keep, flag="--keep")
    system_prompt = "" if system is None else read_text(system, "--system")
    if form not in FORMATS:
        raise SettingsError(f"--format {form!r}: use one of {', '.join(FORMATS)}")

    with ExitStack() as stack:
        inputs = [DocumentFile(path, form, stack) for path in dict.fromkeys(files)]
        documents = sum(map(len, inputs))
        mesh = stack.enter_context(options.open_mesh(agent, config))
        progress = stack.enter_context(Progress("warming", documents))
        try:
            done = mesh.warm(
                engine,
                chain.from_iterable(inputs),
                model=model,
                system=system_prompt,
                keep_s=keep_s,
                label=label,
                api_key=os.environ.get(API_KEY, ""),
                on_change=partial(_show, progress, documents),
            )
        except UnreachableError as error:
            raise UnreachableError(f"{error}; run the command again to resume") from None

    if as_json:
        print_json({"documents": documents, **asdict(done)})
    else:
        _print_result(done)
    return 1 if done.failed or done.kept_chunks < done.asked_chunks else 0


def _print_result(done: Warmed) -> None:
    size = f", {human_bytes(done.size_bytes)}" if done.size_bytes else ""
    print_line(
        f"{counted(done.computed, 'document')} prefilled: {done.tokens:,} tokens in {human_duration(done.seconds)}"
        f"{size}; {done.skipped:,} already cached"
    )

    if done.asked_chunks:
        print_line(f"{done.kept_chunks:,} of {counted(done.asked_chunks, 'chunk')} retained")
    if done.kept_chunks < done.asked_chunks:
        print_note("the others may be evicted: warm fewer documents, or raise --memory, --disk or --keep-share")
    if done.unverified:
        print_note(
            f"cannot verify that {counted(done.unverified, 'document')} will be retained: this node's agent does "
            "not know all of their chunks; see `kvmesh top --by kept`"
        )

    for name, why in list(done.failed.items())[:FAILURES_SHOWN_MAX]:
        print_note(f"{name}: {why}")
    if len(done.failed) > FAILURES_SHOWN_MAX:
        print_note(f"and {len(done.failed) - FAILURES_SHOWN_MAX:,} more failed")


def _show(progress: Progress, documents: int, done: Warmed) -> None:
    ended = done.computed + done.skipped + len(done.failed)
    progress.update(ended, f"{ended:,} of {documents:,}", f"{done.tokens:,} tokens")
