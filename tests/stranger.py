"""Runs make targets as a stranger would: ``python3 -m tests.stranger test demo``, or ``make stranger``.

The stranger has a download without git history, in a folder with a space in its name, and installs it from scratch.
Their machine has 16 cores (faked), a terminal, a company's proxy, a long ``TMPDIR``, a group-writable umask, 1,024 file
descriptors and another time zone. They have settings for a kvmesh cluster of their own, and an agent, which no target
may contact. If root calls this, the stranger is the user ``nobody``; otherwise the caller. No account is created.

With ``--only-python 3.15`` their machine has no other Python; that one is conda-forge's, so it needs micromamba.
Otherwise this needs only the standard library.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import pty
import pwd
import resource
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import termios
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[1]
DEFAULT_PORTS = (7950, 7951, 7952, 8000)
"""Those of the mesh, gossip and HTTP, and of an engine or a router."""
DESCRIPTORS = 1024
ROWS = 50
COLUMNS = 200
CALLERS_OWN = ("CI", "MAKEFLAGS", "MAKELEVEL", "MFLAGS", "ARGS", "VIRTUAL_ENV", "PYTHONPATH", "HF_HOME")
"""Environment variables that the stranger does not inherit. Those for certificates and package indexes are needed."""


@dataclass(frozen=True)
class Stranger:
    user: pwd.struct_passwd
    home: Path

    @property
    def project(self) -> Path:
        return self.home / "my downloads" / "kvmesh-main"

    @property
    def temporary_folder(self) -> Path:
        return self.home / "scratch" / f"job-{'1234567890' * 8}"

    def unpack(self) -> None:
        """Give the stranger the files that git does not ignore, as they are in the working tree."""
        listed = subprocess.check_output(["git", "ls-files", "-z", "-co", "--exclude-standard"], cwd=ROOT, text=True)
        for name in listed.split("\0"):
            if (ROOT / name).is_file():
                (self.project / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.project / name)

        self.temporary_folder.mkdir(parents=True)
        for path in (self.home, *self.home.rglob("*")):
            self.own(path)

    @property
    def path(self) -> str:
        """Where the stranger's programs are. Root's own, such as pyenv's, are closed to others."""
        return "/usr/local/bin:/usr/bin:/bin" if os.getuid() == 0 else os.environ["PATH"]

    def path_with_only_python(self, version: str) -> str:
        """Install that Python, and return a ``PATH`` that has it and all of the stranger's programs but other ones."""
        python = self.home / "python"
        source = ["--override-channels", "--channel=conda-forge"]
        subprocess.run(["micromamba", "create", "-qy", f"--prefix={python}", *source, f"python={version}"], check=True)

        folders = [Path(folder) for folder in reversed(self.path.split(":"))]
        programs = {path.name: path for folder in folders for path in folder.glob("*") if not path.match("python*")}
        programs |= {path.name: path for path in python.glob("bin/python*")}

        links = self.home / "bin"
        links.mkdir()
        for name, program in programs.items():
            (links / name).symlink_to(program)
        return str(links)

    def own(self, path: Path) -> None:
        if os.getuid() == 0:
            os.chown(path, self.user.pw_uid, self.user.pw_gid)

    def environment(self, proxy: str, agent_socket: Path) -> dict[str, str]:
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name not in CALLERS_OWN and not name.startswith(("XDG_", "KVMESH_"))
        }
        account = {"HOME": str(self.home), "USER": self.user.pw_name, "LOGNAME": "firstname.lastname@example.com"}
        session = {
            "PATH": self.path,
            "TMPDIR": str(self.temporary_folder),
            "XDG_RUNTIME_DIR": str(agent_socket.parents[1]),
            "TZ": "Asia/Kolkata",
            "TERM": "xterm-256color",
        }
        proxies = {"http_proxy": proxy, "HTTP_PROXY": proxy, "no_proxy": "localhost", "NO_PROXY": "localhost"}
        own_cluster = {
            "KVMESH_SOCKET": str(agent_socket),
            "KVMESH_JOIN": f"127.0.0.1:{DEFAULT_PORTS[1]}",
            "KVMESH_KEY_FILE": str(self.home / "cluster.key"),
            "KVMESH_DISK": f"{self.home}/nvme:2TB",
            "KVMESH_MEMORY": "1TiB",
        }
        return inherited | account | session | proxies | own_cluster

    def make(self, arguments: Sequence[str], environment: dict[str, str]) -> int:
        """Run make in a terminal, whose output is copied to ours. Returns its exit code."""
        screen, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", ROWS, COLUMNS, 0, 0))
        as_user = {"user": self.user.pw_uid, "group": self.user.pw_gid, "extra_groups": []} if os.getuid() == 0 else {}
        streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}

        with subprocess.Popen(
            ["make", *arguments], cwd=self.project, env=environment, umask=0o002, **streams, **as_user
        ) as make:
            os.close(terminal)
            with contextlib.suppress(OSError):  # EIO: every process has closed the terminal
                while output := os.read(screen, 65536):
                    sys.stdout.buffer.write(output)
                    sys.stdout.buffer.flush()

        os.close(screen)
        return make.returncode


class Bystanders:
    """Sockets in place of the stranger's own agent, engine and proxy. They accept nothing, so callers stay queued."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._listening: dict[str, socket.socket] = {}

    def on_port(self, port: int) -> int:
        """Listen on a port of loopback, unless a real process has it. Returns the port."""
        with contextlib.suppress(OSError):
            listener = self._stack.enter_context(socket.create_server(("127.0.0.1", port)))
            port = listener.getsockname()[1]
            self._listening[f"127.0.0.1:{port}"] = listener
        return port

    def at_socket(self, path: Path, stranger: Stranger) -> None:
        """Listen at an agent's default socket, unless its folder exists: a real agent may use that."""
        if path.parent.exists():
            return

        path.parent.mkdir(0o700, parents=True)
        self._stack.callback(shutil.rmtree, path.parent)
        listener = self._stack.enter_context(socket.create_server(str(path), family=socket.AF_UNIX))
        self._listening[str(path)] = listener
        for made in (path.parent, path):
            stranger.own(made)

    def contacted(self) -> list[str]:
        """The addresses to which a process has connected."""
        return [address for address, listener in self._listening.items() if _has_caller(listener)]


def _has_caller(listener: socket.socket) -> bool:
    listener.setblocking(False)
    try:
        listener.accept()[0].close()
    except BlockingIOError:
        return False
    return True


@contextlib.contextmanager
def new_stranger() -> Iterator[Stranger]:
    user = pwd.getpwnam("nobody") if os.getuid() == 0 else pwd.getpwuid(os.getuid())
    with tempfile.TemporaryDirectory(prefix="stranger-", dir="/var/tmp") as home:
        stranger = Stranger(user, Path(home))
        stranger.unpack()
        yield stranger


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="+", metavar="TARGET", help="a target, or a variable such as CORES=192")
    parser.add_argument("--only-python", metavar="VERSION")
    options = parser.parse_args(arguments)

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(DESCRIPTORS, hard_limit), hard_limit))

    with new_stranger() as stranger, contextlib.ExitStack() as stack:
        bystanders = Bystanders(stack)
        agent_socket = stranger.home / "run/kvmesh/agent.sock"
        bystanders.at_socket(agent_socket, stranger)
        bystanders.at_socket(Path(f"/tmp/kvmesh-{stranger.user.pw_uid}/agent.sock"), stranger)
        for port in DEFAULT_PORTS:
            bystanders.on_port(port)
        proxy = f"http://127.0.0.1:{bystanders.on_port(0)}"

        environment = stranger.environment(proxy, agent_socket)
        if options.only_python:
            environment["PATH"] = stranger.path_with_only_python(options.only_python)

        code = stranger.make(["CORES=16", *options.words], environment)
        contacted = bystanders.contacted()

    if contacted:
        print(f"the stranger's own agent, engine or proxy ({proxy}) was contacted at {', '.join(contacted)}")
    return code or len(contacted)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
