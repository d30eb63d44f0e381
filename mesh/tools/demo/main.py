"""Runs the demo, prints the figures, and stops all processes, even after Ctrl-C or SIGTERM.

It must run in the main thread, because the children exit with the thread that started them.
"""

from __future__ import annotations

import contextlib
import json
import signal
import sys
from pathlib import Path
from typing import Any

from rich.console import Console

from kvmesh.client.controller_client import ControllerClient
from kvmesh.tools.demo.account import Narrator, seconds
from kvmesh.tools.demo.children import Children, handle_signals
from kvmesh.tools.demo.cluster import Cluster
from kvmesh.tools.demo.live import keep_running, open_cluster
from kvmesh.tools.demo.model import NAME, check_packages, download_model, given_model, kept_model
from kvmesh.tools.demo.story import Story

FIELDS = ("model", "prompt_tokens", "ttft_cold_s", "ttft_mesh_s", "ttft_local_s", "tokens_reused", "bytes_moved",
          "answers_equal", "survived_kill")  # fmt: skip
"""The first fields of the JSON document, in this order."""


class Stopped(BaseException):
    """Raised on SIGTERM or SIGHUP, to stop all processes. It is not an `Exception`, so that no ``except`` hides it."""

    def __init__(self, number: int) -> None:
        self.exit_code = 128 + number


def run(*, json: bool = False, model: str | None = None, stay: bool = False) -> int:
    """Run the demo and return the exit code: 0 for success, 1 for an error, 130 after Ctrl-C.

    `json`: print only the figures, as one JSON document.
    `model`: the folder of a transformers model to use in place of SmolLM2-135M-Instruct.
    `stay`: then keep the cluster running under traffic, until Ctrl-C or SIGTERM, which count as success.

    Raises `SettingsError` if the model is missing or cannot be used.
    """
    check_packages()
    given = given_model(model) if model is not None else None
    account = Narrator(_console(json))

    try:
        with handle_signals((signal.SIGTERM, signal.SIGHUP), _stop), Children() as children:
            cluster = _start(children, account, given, has_web_ui=stay)
            figures = _show(cluster, account)
            if stay:
                _stay(cluster, account, children.folder, figures if json else None)
    except KeyboardInterrupt:
        account.sentence("interrupted; all processes have exited", "yellow")
        return 128 + signal.SIGINT
    except Stopped as stopped:
        return stopped.exit_code

    if stay:
        account.sentence("all processes have exited")
    elif json:
        _print_json(figures)
    else:
        account.sentence("Next, explore a live cluster and its web UI: kvmesh demo --stay")
        account.sentence("In a clone: make demo ARGS=--stay")
    return 0 if has_succeeded(figures) else 1


def has_succeeded(figures: dict[str, Any]) -> bool:
    """Whether the KV cache was reused, from the peer and from disk, without an error or a changed output."""
    is_reused = all(step["tokens_reused"] > 0 and step["answers_equal"] for step in (figures, figures["after_restart"]))
    return is_reused and figures["survived_kill"] and not figures["mesh_errors"]


def _start(children: Children, account: Narrator, given: Path | None, *, has_web_ui: bool) -> Cluster:
    account.sentence("kvmesh demo: two nodes share the KV cache of a language model", "bold")
    folder = given or kept_model()
    if folder is None:
        account.sentence(f"Downloading {NAME} from Hugging Face, once (270 MB)")
        folder = download_model()

    name = NAME if given is None else folder.name
    cluster = Cluster(children, folder, name)
    with account.under_way("starting the processes") as under_way:
        cluster.start(under_way, has_web_ui=has_web_ui)
    account.sentence(
        f"{name} runs on nodes A and B; agents on A, B and C; one controller. All are processes on this machine."
    )
    if given is None:
        account.sentence("A model this small is often wrong. What matters is that both nodes give the same output.")
    return cluster


def _show(cluster: Cluster, account: Narrator) -> dict[str, Any]:
    with ControllerClient(cluster.controller_address, key_file=cluster.key_file) as client:
        story = Story(cluster, client, account, cluster.model_name)
        story.run()

    figures = {field: story.figures[field] for field in FIELDS} | story.figures
    speedup = figures["ttft_cold_s"] / figures["ttft_mesh_s"]
    account.chapter(f"Done in {seconds(figures['total_s'])}: with kvmesh, node B's TTFT was {speedup:.1f} times faster")
    return figures


def _stay(cluster: Cluster, account: Narrator, folder: Path, figures: dict[str, Any] | None) -> None:
    """Run the live cluster until Ctrl-C or SIGTERM, which are its normal end. `figures` are printed as JSON."""
    invitation = open_cluster(cluster, account, folder)
    with contextlib.suppress(KeyboardInterrupt, Stopped):
        if figures is not None:
            _print_json(figures | {"live": invitation})
        keep_running(cluster, account)


def _console(as_json: bool) -> Console:
    """The console for the narration.

    With ``--json``, stdout is reserved for JSON: narration goes to stderr if that is a terminal, and is muted if not.
    """
    if as_json:
        return Console(stderr=True, quiet=not sys.stderr.isatty(), highlight=False)
    return Console(highlight=False)


def _print_json(figures: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(figures, ensure_ascii=False, indent=2) + "\n")
    sys.stdout.flush()


def _stop(number: int, _frame: object) -> None:
    """A signal handler that raises `Stopped` in the main thread, so that all ``finally`` blocks run."""
    raise Stopped(number)
