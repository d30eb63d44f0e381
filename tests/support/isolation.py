"""Keeps the tests apart from the user who runs them: from their settings, their proxy and their running agent.

The root conftest calls `isolate_environment` before anything reads the environment, so it also holds for the processes
that tests start.
"""

from __future__ import annotations

import getpass
import os
import tempfile
from collections.abc import MutableMapping

SUITE_SETTINGS = frozenset(
    f"KVMESH_{name}"
    for name in (
        "ANSWERS_RUNS", "CACHE", "CLIENTS", "CUDA", "PLAIN", "RAY", "RELEASES", "TEST_IMAGE", "TEST_INSTALL", "VLLM",
        "VM", "PODS",
    )
)  # fmt: skip
"""The ``KVMESH_*`` variables by which the Makefile or a developer directs the tests. All others are removed."""
TERMINAL_SETTINGS = ("COLUMNS", "LINES", "NO_COLOR", "FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE")
PLAIN_PROXIES = ("http_proxy", "all_proxy", "grpc_proxy")
"""``https_proxy`` stays, for the tests that download a model or a package."""
LOOPBACK = ("localhost", "127.0.0.1", "::1")
NO_AGENT = "/nonexistent/kvmesh/agent.sock"
"""With this as ``KVMESH_SOCKET``, a client looks neither for the user's agent nor for a controller on this host."""

NAME_BYTES_MAX = 8
"""The longest temporary folder and user name. Both are part of pytest's `tmp_path`, in which tests put Unix sockets,
whose paths have at most 107 bytes."""
SHORT_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp")


def isolate_environment(environment: MutableMapping[str, str] = os.environ) -> None:
    """Remove the variables that would change what tests see, or let them reach the user's own cluster."""
    for name in list(environment):
        is_users_setting = name.startswith("KVMESH_") and name not in SUITE_SETTINGS
        if is_users_setting or name in TERMINAL_SETTINGS or name.lower() in PLAIN_PROXIES:
            del environment[name]
    environment["KVMESH_SOCKET"] = NO_AGENT
    environment["KVMESH_CONFIG"] = os.devnull

    direct = [*environment.get("no_proxy", environment.get("NO_PROXY", "")).split(","), *LOOPBACK]
    environment["no_proxy"] = environment["NO_PROXY"] = ",".join(dict.fromkeys(filter(None, direct)))


def shorten_temporary_paths() -> None:
    """Make `tmp_path` short enough for Unix sockets. Raises `OSError` if no short folder is writable."""
    if len(os.fsencode(tempfile.gettempdir())) > NAME_BYTES_MAX:
        writable = [folder for folder in SHORT_TEMPORARY_FOLDERS if os.access(folder, os.W_OK | os.X_OK)]
        if not writable:
            raise OSError(
                f"the path {tempfile.gettempdir()} is too long for the tests' Unix sockets: make /tmp "
                f"writable, or set TMPDIR to a folder whose path has at most {NAME_BYTES_MAX} bytes"
            )
        os.environ["TMPDIR"] = tempfile.tempdir = writable[0]

    try:
        has_short_name = len(os.fsencode(getpass.getuser())) <= NAME_BYTES_MAX
    except (KeyError, OSError):  # the user has no account, as in many containers
        has_short_name = False
    if not has_short_name:
        os.environ["LOGNAME"] = str(os.getuid())
