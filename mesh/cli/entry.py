"""Runs a command and returns its exit code. For an error, it prints one sentence on stderr, and with
``--json`` also as a document on stdout.

The exit codes are those of grep: 0 found (or done), 1 nothing found, 2 an error. After a broken pipe or Ctrl-C, a
command exits silently with the shell's usual code, 128 + the signal number. A traceback is printed only for a bug in
kvmesh, and only if ``KVMESH_DEBUG`` is set.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import signal
import sys
from collections.abc import Sequence
from itertools import takewhile

import typer

from kvmesh.base.errors import KVMeshError
from kvmesh.base.extras import needs
from kvmesh.cli.output.printing import ERROR, print_json_error, printable
from kvmesh.cli.stack_limit import restart_if_stack_is_large
from kvmesh.config.file import NODE_COMMANDS
from kvmesh.transport.redaction import redacted, redacted_value

INTERRUPTED = 128 + signal.SIGINT
TERMINATED = 128 + signal.SIGTERM
PIPE_CLOSED = 128 + signal.SIGPIPE
HELP_COLUMNS_MAX = 120
"""The maximum width of help output, in terminal columns."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command (default: the process's own arguments) and return its exit code."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    if arguments is None and given and given[0] in NODE_COMMANDS:
        restart_if_stack_is_large()
    if os.getpid() == 1:
        # Linux drops the signals that a container's first process does not handle. A pod that is deleted while it
        # starts would run on for its whole grace period.
        signal.signal(signal.SIGTERM, lambda *_: os._exit(TERMINATED))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # names may have characters that the locale cannot encode

    try:
        with needs("torch"):
            code = _run(given)
        sys.stdout.flush()
    except KeyboardInterrupt:
        return INTERRUPTED
    except BrokenPipeError:
        _drop_stdout()
        return PIPE_CLOSED
    except (KVMeshError, ModuleNotFoundError) as error:
        return _fail(str(error), given)
    except typer.TyperException as error:
        return _fail(_usage_sentence(error), given)
    except Exception as error:  # noqa: BLE001 - even a bug is reported in one line
        return _fail(_bug_sentence(error), given)
    return code


def _run(arguments: list[str]) -> int:
    from kvmesh.cli.app import app

    _drop_service_variables()
    command = typer.main.get_command(app)
    if "_KVMESH_COMPLETE" in os.environ:  # shell completion
        command.main(arguments, prog_name="kvmesh")

    try:
        # Avoid command.main(), which prints usage errors in its own format and swallows BrokenPipeError.
        with command.make_context("kvmesh", arguments[:] or ["--help"], max_content_width=HELP_COLUMNS_MAX) as context:
            code: int = command.invoke(context)
    except typer.Exit as exit_:
        code = exit_.exit_code

    if not arguments:
        return ERROR  # without a command, help is shown, but it is an error
    return code


def _drop_service_variables() -> None:
    """Remove the environment variables that Kubernetes injects for Services if they collide with kvmesh's own.

    For example, for a Service named kvmesh-http, Kubernetes sets ``KVMESH_HTTP_PORT=tcp://10.0.0.1:80``.
    """
    for name, value in list(os.environ.items()):
        if name.startswith("KVMESH_") and name.endswith("_PORT") and "://" in value:
            del os.environ[name]


def _fail(sentence: str, arguments: Sequence[str]) -> int:
    with contextlib.suppress(BrokenPipeError):
        typer.echo(f"kvmesh: {printable(' '.join(redacted(sentence).split()))}", err=True)

    # The error may be in the arguments, so they are not parsed.
    if "--json" in takewhile(lambda argument: argument != "--", arguments):
        try:
            print_json_error(sentence)
        except OSError:
            _drop_stdout()
    return ERROR


def _usage_sentence(error: typer.TyperException) -> str:
    """A usage error as a sentence, with a pointer to the command's help."""
    context = getattr(error, "ctx", None)
    command = context.command_path if context else "kvmesh"
    message = re.sub(r"[\w+]+", lambda word: redacted_value(word[0]), redacted(error.format_message()))
    if not message.endswith((".", "?", "!")):
        message += "."
    return f"{message} See '{command} --help'."


def _bug_sentence(error: Exception) -> str:
    """The sentence for a bug. With ``KVMESH_DEBUG``, its traceback is printed first."""
    if os.environ.get("KVMESH_DEBUG"):
        import traceback

        traceback.print_exception(error)
    return (
        f"internal error: {type(error).__name__}: {error}. This is a bug in kvmesh; KVMESH_DEBUG=1 shows the traceback."
    )


def _drop_stdout() -> None:
    """Redirect stdout to /dev/null. Otherwise the interpreter prints an error about the closed pipe when it exits."""
    with contextlib.suppress(OSError, ValueError):
        devnull = os.open(os.devnull, os.O_WRONLY)
        os.dup2(devnull, sys.stdout.fileno())
        os.close(devnull)
