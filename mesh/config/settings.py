"""The settings of all long-running commands, as frozen values with their defaults and checks.

`kvmesh.cli` reads them from flags, ``KVMESH_*`` environment variables and TOML files. This module opens no file and no
socket, and imports little more than the standard library: ``kvmesh --help`` must stay quick.
"""

from __future__ import annotations

import os
import re
import socket
import stat
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Literal
from urllib.parse import urlsplit

from kvmesh.base.errors import SettingsError
from kvmesh.base.limits import (
    ARENA_BYTES_DEFAULT,
    BODY_MEMORY_BYTES_DEFAULT,
    EXTENT_ALIGNMENT_BYTES,
    PREFILL_TOKENS_MIN_DEFAULT,
    STALL_TIMEOUT_S_DEFAULT,
)
from kvmesh.discovery.limits import LABEL_BYTES_MAX, MAP_ENTRIES_MAX, NAME_BYTES_MAX
from kvmesh.transport.nixl.settings import NIXL_DEFAULTS, NixlSettings, has_rdma
from kvmesh.transport.redaction import redacted_address

if TYPE_CHECKING:
    from ipaddress import IPv4Address, IPv6Address

LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "::1")
LOOPBACK_ONLY = "this node listens on loopback only, so other hosts cannot reach it: give --bind and --key-file"
MESH_PORT_DEFAULT = 7950
GOSSIP_PORT_DEFAULT = 7951
HTTP_PORT_DEFAULT = 7952
BIND_DEFAULT = "127.0.0.1"
LOOPBACK_INTERFACE = "lo"
SLOT = "{slot}"
"""As the last part of a ``--disk``, it stands for a numbered subfolder that the agent chooses."""
ROUTER_PORT_DEFAULT = 8080
"""Not vLLM's 8000, since a router often shares a host with an engine."""
TRACE_BYTES_DEFAULT = 1 << 30
"""About 160,000 requests of 100,000 tokens."""
USER_RUNTIME_DIRS = Path("/run/user")
TEMPORARY_DIR = Path("/tmp")  # noqa: S108 - the agent makes its directory 0700, and checks its owner
NAME = r"[A-Za-z0-9][A-Za-z0-9._-]*"
ZONE_CHARS_MAX = 63
"""As in the value of a Kubernetes label."""
OWN_PORT = "the listening port"
MEMBERSHIPS = ("gossip", "static")
PROFILES = ("lan", "wan", "local", "memberlist-lan")
"""The names in `kvmesh.discovery.gossip.swim.profile`, which is not imported here."""
TRANSPORTS = ("shm", "nixl", "zmq")
"""The backends that can move chunks between two agents, in the order of preference. The last one always works."""
BULK = ("sealed", "clear")
DISK_WRITES = ("asked", "all")
QUOTA_GROUPS = ("tenant", "salt")
CONTROLLER_MAP_ENTRIES = 10 * MAP_ENTRIES_MAX
LOG_LEVELS = ("debug", "info", "warning", "error")
SOCKET_PATH_BYTES_MAX = 107
"""The size of the kernel's ``sockaddr_un``. With a longer path, bind fails with an unhelpful message."""
SIZE_UNITS = {"": 1, "B": 1, "KIB": 1 << 10, "MIB": 1 << 20, "GIB": 1 << 30, "TIB": 1 << 40,
              "KB": 10**3, "MB": 10**6, "GB": 10**9, "TB": 10**12}  # fmt: skip
SIZE_UNITS |= {unit.removesuffix("B"): size for unit, size in SIZE_UNITS.items()}  # 64Gi and 64G, as in Kubernetes


def socket_default() -> Path:
    """Where a client finds the local agent's socket.

    Login sessions have ``XDG_RUNTIME_DIR``; cron, sudo and system services do not. So an agent of the same user may
    have another default than this process.
    """
    own = listening_socket_default()
    if os.environ.get("KVMESH_SOCKET") or os.path.exists(own):
        return own

    in_session = USER_RUNTIME_DIRS / str(os.getuid()) / "kvmesh" / "agent.sock"
    return next(filter(_is_own_socket, (in_session, temporary_socket())), own)


def listening_socket_default() -> Path:
    """Where an agent listens by default: in a directory that only this user can enter."""
    given = os.environ.get("KVMESH_SOCKET")
    if given:
        return Path(given)

    runtime = os.environ.get("XDG_RUNTIME_DIR")
    if runtime:
        return Path(runtime) / "kvmesh" / "agent.sock"
    return temporary_socket()


def temporary_socket() -> Path:
    """The default socket without a login session. Another user may have taken this path first."""
    return TEMPORARY_DIR / f"kvmesh-{os.getuid()}" / "agent.sock"


def _is_own_socket(path: Path) -> bool:
    """Whether `path` is this user's socket, in a directory in which no other user can replace it."""
    try:
        folder = path.parent.lstat()
        file = path.lstat()
    except OSError:
        return False

    is_protected = stat.S_ISDIR(folder.st_mode) and not folder.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return is_protected and stat.S_ISSOCK(file.st_mode) and folder.st_uid == file.st_uid == os.getuid()


def state_dir_default() -> Path:
    """The default directory for state that must survive a crash."""
    state = os.environ.get("XDG_STATE_HOME")
    if state:
        return Path(state) / "kvmesh"

    try:
        home = Path.home()
    except RuntimeError:
        home = Path()
    if home.is_absolute() and os.access(home, os.W_OK | os.X_OK):
        return home / ".local" / "state" / "kvmesh"
    return Path("/tmp") / f"kvmesh-{os.getuid()}"  # noqa: S108 - the writer makes it 0700 and checks its owner


def transports_default(bind: str = BIND_DEFAULT) -> tuple[str, ...]:
    """The default of ``--transports``: it includes NIXL only with an RDMA NIC, whose port may come up later.

    On loopback or without such a NIC, NIXL would use TCP. There it is slower than zmq, and UCX checks no key, so anyone
    who reaches its port could read and write the arena.
    """
    if has_rdma() and not is_loopback(bind) and bind != LOOPBACK_INTERFACE:
        return TRANSPORTS
    return tuple(name for name in TRANSPORTS if name != "nixl")


def name_default() -> str:
    """The default name of a node: the full hostname.

    It is not cut at the first dot, since hostnames may differ only after that dot, or be IP addresses.
    """
    return name_of_host(socket.gethostname())


def name_of_host(host: str) -> str:
    """Derive a valid node name from the hostname `host`.

    If the hostname must be sanitized or truncated, a hash of the original is appended to keep the name unique.
    """
    room = NAME_BYTES_MAX - len("-controller")
    if re.fullmatch(NAME, host) and len(host) <= room:
        return host
    if not host:
        return "node"

    from hashlib import blake2b  # imported here because `kvmesh --help` does not need it

    digits = blake2b(host.encode(errors="surrogateescape"), digest_size=4).hexdigest()
    kept = re.sub(r"[^A-Za-z0-9._-]+", "-", host).strip("-._")[: room - len(digits) - 1]
    return f"{kept or 'node'}-{digits}"


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of every long-running process. Raises `SettingsError` with the name of the flag."""

    name: str = field(default_factory=name_default)
    bind: str = BIND_DEFAULT
    mesh_port: int = MESH_PORT_DEFAULT
    """0: any free port."""
    join: tuple[str, ...] = ()
    """Addresses of peers, ``HOST:PORT``: their gossip ports, or with a static membership their mesh ports."""
    log_level: str = "info"
    membership: str = "gossip"
    gossip_port: int = GOSSIP_PORT_DEFAULT
    """0: any free port, the same for UDP and TCP."""
    http_port: int | Literal["off"] | None = None
    """0: any free port. None: `HTTP_PORT_DEFAULT`, or no HTTP if another process uses that."""
    advertise: str = ""
    """``IP[:PORT]``: the gossip address that this node advertises to peers. They also use this IP for its mesh port.
    Empty: the address on which it listens."""
    advertise_mesh_port: int = 0
    """The mesh port advertised to peers, for use behind a container port mapping or a proxy. 0: the listening port."""
    profile: str = "lan"
    label: str = ""
    """The cluster's name. Gossip packets with a different label are rejected."""
    key_file: Path | None = None
    """The file of cluster keys: one base64 key per line, the primary key first. None: the user's own key
    (`kvmesh.config.user_key`), which only nodes on loopback may use."""
    insecure: bool = False
    """Without `key_file`, run with no key at all, on any address."""
    bulk: str = "sealed"
    """Whether chunks are encrypted between nodes that have a key."""
    http_loopback: bool = field(default=False, kw_only=True)
    """HTTP is also served on 127.0.0.1, with the same token."""
    state_dir: Path = field(default_factory=state_dir_default)
    map_entries: int = MAP_ENTRIES_MAX
    """The maximum number of remote chunks in this node's cluster index. Each takes 44 to 130 bytes of memory."""

    @property
    def members_file(self) -> Path:
        """The file of the last known members, to find them again after a crash."""
        return self.state_dir / f"{self.name}.members"

    @property
    def peers_file(self) -> Path:
        """The file of the peers' names, so that a restarted node does not assume that it is the only node."""
        return self.state_dir / f"{self.name}.peers"

    @property
    def purges_file(self) -> Path:
        """The node's copy of the purge log."""
        return self.state_dir / f"{self.name}.purges"

    @property
    def labels_file(self) -> Path:
        """The file that persists an agent's chunk labels, so that a purge still finds peers' copies after a restart."""
        return self.state_dir / f"{self.name}.provenance"

    def check_bind(self, address: str) -> None:
        """Raises `SettingsError` for an address that other machines reach, unless there is a key or ``--insecure``."""
        if not is_loopback(address) and self.key_file is None and not self.insecure:
            raise SettingsError(
                f"--bind {self.bind} is open to other hosts, but this node has no cluster key: run `kvmesh init`, or "
                "create one with `kvmesh keygen cluster.key`, copy it to each host, and give --key-file cluster.key"
            )

    def __post_init__(self) -> None:
        if not re.fullmatch(NAME, self.name) or len(self.name) > NAME_BYTES_MAX:
            raise SettingsError(
                f"--name {self.name!r}: use letters, digits, '.', '_' and '-', at most {NAME_BYTES_MAX} of them"
            )

        if _ip(self.bind) is not None:  # an interface's name is resolved later
            self.check_bind(self.bind)
        parse_port(str(self.mesh_port))
        example_port = MESH_PORT_DEFAULT if self.membership == "static" else GOSSIP_PORT_DEFAULT
        for address in self.join:
            parse_address(address, flag="--join", port=example_port)

        _one_of("--log-level", self.log_level, LOG_LEVELS)
        _one_of("--membership", self.membership, MEMBERSHIPS)
        parse_port(str(self.gossip_port), flag="--gossip-port")
        if self.http_port is not None:
            parse_http_port(str(self.http_port))
        if self.advertise:
            parse_advertise(self.advertise)
        parse_port(str(self.advertise_mesh_port), flag="--advertise-mesh-port", zero=OWN_PORT)

        _one_of("--profile", self.profile, PROFILES)
        _one_of("--bulk", self.bulk, BULK)
        if self.bulk == "clear" and self.key_file is None and self.insecure:
            raise SettingsError("--bulk clear needs --key-file: with --insecure nothing is encrypted anyway")
        if len(self.label.encode()) > LABEL_BYTES_MAX:
            raise SettingsError(f"--label: use at most {LABEL_BYTES_MAX} bytes")
        if self.map_entries < 1:
            raise SettingsError(f"--map-entries {self.map_entries}: use 1 or more")

        if self.membership == "static":
            # --gossip-port and --profile have defaults, so it is unknown here whether they were given.
            for flag, given in (("--label", self.label), ("--advertise", self.advertise)):
                if given:
                    raise SettingsError(f"{flag} needs gossip, which --membership static turns off: drop one of them")


@dataclass(frozen=True, slots=True)
class AgentSettings(NodeSettings):
    """The settings of an agent."""

    memory_bytes: int = ARENA_BYTES_DEFAULT
    socket: Path = field(default_factory=listening_socket_default)
    socket_group: str = ""
    """A group, by name or number, whose members may use the agent. Empty: only the agent's own user and root."""
    transports: tuple[str, ...] = field(default_factory=transports_default)
    """The backends that may move chunks between this agent and its peers, the best first. zmq is always the last."""
    engine_events: tuple[str, ...] = ()
    """Where engines publish their cache events: ``URL``, or ``URL,URL`` with the endpoint that replays lost
    messages."""
    engine_space: Path | None = None
    """A JSON file with the namespace of the `engine_events` engines. None: they report it through the connector."""
    engines: tuple[str, ...] = ()
    """The URLs of the engines that use this agent, for routers."""
    keep_share: float = 0.5
    """The largest fraction of the cache that retention hints may protect from eviction."""
    disks: tuple[str, ...] = ()
    """Folders for chunks, ``PATH:SIZE`` each."""
    disk_write: str = "asked"
    """Which chunks are written to the disks."""
    shutdown_s: float = 20.0
    """The time allowed at shutdown for flushing chunks from memory to disk or, if there is no disk, to peers."""
    huge_pages: bool = False
    """Whether the arena is allocated from the host's pool of huge pages."""
    nixl: NixlSettings = NIXL_DEFAULTS
    is_cache_node: bool = False
    """The agent has no engine, and stores the chunks that other agents are about to evict."""
    quotas: tuple[str, ...] = field(default=(), repr=False)
    """The values of ``--quota``, which `kvmesh.keys.quotas.parse_quotas` checks. They may contain salts."""
    quota_by: str = QUOTA_GROUPS[0]
    has_ephemeral_disks: bool = False
    """The agent's disks go away with its host, so it drains to its peers when it stops."""
    zone: str = ""
    """See `kvmesh.node.zones`. Empty: the agent shares with all zones."""
    crosses_zones: bool = False
    """The agent shares with all zones, although it has one."""

    def __post_init__(self) -> None:
        # Zero-argument super() fails here, because `dataclass(slots=True)` replaces the class with a new one.
        NodeSettings.__post_init__(self)
        if self.memory_bytes < EXTENT_ALIGNMENT_BYTES:
            raise SettingsError(f"--memory {self.memory_bytes}: too small to hold a chunk; write for example 4GiB")
        check_socket_path(self.socket)

        for urls in self.engine_events:
            parse_engine_events(urls)
        if self.engine_space is not None and not self.engine_events:
            raise SettingsError("--engine-space is for engines that publish KV events: give --engine-events, too")
        for url in self.engines:
            parse_url(url, flag="--engine")  # only validates; settings are frozen, so the agent parses it again

        if not 0 <= self.keep_share <= 1:
            raise SettingsError(f"--keep-share {self.keep_share:g}: use a fraction from 0 to 1")
        _check_disks([parse_disk(disk)[0] for disk in self.disks], are_ephemeral=self.has_ephemeral_disks)
        if self.is_cache_node and (self.engines or self.engine_events):
            raise SettingsError("--cache-node is for a host without engines: drop it, or --engine and --engine-events")

        if self.zone and not (re.fullmatch(NAME, self.zone) and len(self.zone) <= ZONE_CHARS_MAX):
            raise SettingsError(
                f"--zone {self.zone[:100]!r}: use up to {ZONE_CHARS_MAX} letters, digits, dots, dashes and "
                "underscores, as in us-east-1a"
            )

        _one_of("--quota-by", self.quota_by, QUOTA_GROUPS)
        _one_of("--disk-write", self.disk_write, DISK_WRITES)
        _check_shutdown(self.shutdown_s)

        for name in self.transports:
            _one_of("--transports", name, TRANSPORTS)
        if len(set(self.transports)) != len(self.transports) or self.transports[-1:] != TRANSPORTS[-1:]:
            given = ",".join(self.transports)
            raise SettingsError(f"--transports {given!r}: name each once, and {TRANSPORTS[-1]} last")


@dataclass(frozen=True, slots=True)
class ControllerSettings(NodeSettings):
    """The settings of a controller."""

    map_entries: int = CONTROLLER_MAP_ENTRIES


@dataclass(frozen=True, slots=True)
class RouterSettings(NodeSettings):
    """The settings of a router."""

    map_entries: int = CONTROLLER_MAP_ENTRIES
    port: int | Literal["off"] = ROUTER_PORT_DEFAULT
    """The port for requests to engines. 0: any free port. "off": the router is only an endpoint picker."""
    backends: tuple[str, ...] = ()
    """Engines, ``NAME=URL`` each, with the name of their agent's node."""
    max_wait_s: float = inf
    """A request is refused if it would wait longer than this at every engine."""
    gateway_port: int | None = None
    """The port on which gateways ask the router to pick an engine for a request. 0: any free port. None: disabled."""
    gateway_tls: bool = False
    """Whether `gateway_port` uses TLS."""
    shutdown_s: float = 20.0
    """How long responses may continue after a signal to shut down."""
    prefill_tokens: int = PREFILL_TOKENS_MIN_DEFAULT
    """A request goes through a prefill engine if it has more uncached tokens than this."""
    body_memory_bytes: int = BODY_MEMORY_BYTES_DEFAULT
    """The memory limit for the buffered bodies of all requests that are waiting for a response."""
    control_all: bool = False
    """Requests to sleep, wake or reset go to all engines, unless they name one."""
    access_log: bool = False
    analyses_breaks: bool = True
    sort_tools: bool = False
    stall_timeout_s: float = STALL_TIMEOUT_S_DEFAULT
    """After this long, the streams of an engine that has stalled are ended."""
    trace: Path | None = None
    """The file in which requests are recorded for ``kvmesh replay``."""
    trace_size_bytes: int = TRACE_BYTES_DEFAULT
    movable_ports: frozenset[str] = field(default=frozenset(), compare=False)
    """The flags of the ports that nobody has chosen. If such a port is in use, the router takes a free one."""

    def __post_init__(self) -> None:
        NodeSettings.__post_init__(self)
        if parse_optional_port(str(self.port), flag="--port") == "off" and self.gateway_port is None:
            raise SettingsError("--port off leaves the router without requests: give --gateway-port too")
        if not self.stall_timeout_s > 0:
            raise SettingsError(f"--stall-timeout {self.stall_timeout_s}: use a number of seconds above 0")
        if not self.max_wait_s > 0:
            raise SettingsError(f"--max-wait {self.max_wait_s}: use a number of seconds above 0")
        if self.trace_size_bytes < 1 << 20:
            raise SettingsError("--trace-size: use at least 1MiB")
        if self.prefill_tokens < 0:
            raise SettingsError(f"--prefill-tokens {self.prefill_tokens}: use a number of tokens, 0 or more")
        _check_shutdown(self.shutdown_s)
        for backend in self.backends:
            parse_backend(backend)


def _check_shutdown(seconds: float) -> None:
    if not seconds >= 0:
        raise SettingsError(f"--shutdown-s {seconds}: use a number of seconds, 0 or more")


def check_socket_path(path: Path) -> None:
    """Raises `SettingsError` if the path is too long for a unix socket."""
    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        raise SettingsError(
            f"--socket {path}: the path of a unix socket has at most {SOCKET_PATH_BYTES_MAX} bytes; use a shorter one"
        )


def parse_backend(text: str) -> tuple[str, str]:
    """(node, URL) from ``NAME=URL``."""
    name, _, url = text.partition("=")
    if not url or not re.fullmatch(NAME, name):
        raise SettingsError(
            f"--backend {redacted_address(text)!r}: write NAME=URL, for example n1=http://127.0.0.1:8001"
        )
    return name, parse_url(url, flag="--backend")


def parse_url(text: str, *, flag: str) -> str:
    """Validate and normalize an engine's URL.

    Strips a trailing slash or ``/v1``, which users often paste, and adds the brackets around an IPv6 address that
    templates omit.
    """
    text = re.sub(r"^(https?://)([0-9A-Fa-f.]*(?::[0-9A-Fa-f.]*){2,}):(\d+)(?=/|$)", r"\1[\2]:\3", text)
    is_url = re.fullmatch(r"https?://[^\s/?#@]+(/[^\s?#]*)?", text) is not None
    try:
        url = urlsplit(text)
        is_url = is_url and url.port != 0 and bool((url.hostname or "").encode("idna"))
    except ValueError:  # invalid port or hostname
        is_url = False

    if not is_url:
        shown = redacted_address(text)
        raise SettingsError(f"{flag} {shown!r} is not the URL of an engine: write for example http://127.0.0.1:8001")
    return text.rstrip("/").removesuffix("/v1").rstrip("/")


def parse_disk(text: str) -> tuple[Path, int]:
    """(folder, bytes) from ``PATH:SIZE``."""
    path, _, size = map(str.strip, text.rpartition(":"))
    if re.search(r":\s*[\d.]+\s*[A-Za-z]*[\s,]+/", path):
        raise SettingsError(f"--disk {text!r}: give --disk once for each directory")
    if not path:
        raise SettingsError(f"--disk {text!r}: write PATH:SIZE, for example /mnt/nvme:800GiB")

    size_bytes = parse_size(size, flag="--disk")
    if size_bytes < EXTENT_ALIGNMENT_BYTES:
        raise SettingsError(f"--disk {text!r}: too small to hold a chunk; write for example {path}:800GiB")
    return Path(path).absolute(), size_bytes


def has_slots(path: Path) -> bool:
    """Whether the folder of a ``--disk`` stands for a slot. An existing disk that is really named so does not.

    This touches the share, and so may block.
    """
    return path.name == SLOT and not os.path.isdir(path / "kvmesh")


def _check_disks(paths: list[Path], *, are_ephemeral: bool) -> None:
    if len(set(paths)) < len(paths):
        raise SettingsError("--disk names a directory twice: give each device once, with its whole size")

    for path in paths:
        if SLOT in str(path) and path.name != SLOT and not os.path.isdir(path):
            raise SettingsError(f"--disk {path}: {SLOT} must be the whole last part, as in /mnt/shared/{SLOT}:1000GiB")
        if len(paths) > 1 and has_slots(path):
            raise SettingsError(f"--disk {path}: a slot must be the agent's only disk, since it passes to other hosts")
        if are_ephemeral and has_slots(path):
            raise SettingsError(f"--disk {path}: a slot outlives its host, so drop --ephemeral-disks")


def parse_size(text: str, *, flag: str = "--memory") -> int:
    """Bytes from a size such as ``8GiB``, ``512MB`` or ``1073741824``."""
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([A-Za-z]*)\s*", text)
    if not match or match[2].upper() not in SIZE_UNITS:
        raise SettingsError(f"{flag} {text!r} is not a size: write for example 8GiB, 512MiB or 500MB")
    return int(float(match[1]) * SIZE_UNITS[match[2].upper()])


def parse_duration(text: str, *, flag: str) -> float:
    """Seconds from a time such as ``90s``, ``10m``, ``24h``, ``7d`` or ``600``."""
    match = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*(ms|[smhd]?)\s*", text)
    if not match:
        raise SettingsError(f"{flag} {text!r} is not a duration: write for example 90s, 10m, 24h or 7d")
    return float(match[1]) * {"": 1, "ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}[match[2]]


def parse_port(text: str, *, flag: str = "--mesh-port", zero: str = "any free one") -> int:
    """A port, or 0. `zero` explains the 0 in the error message."""
    if not re.fullmatch(r"\d{1,5}", text) or int(text) > 65535:
        raise SettingsError(f"{flag} {text}: use a port from 1 to 65535, or 0 for {zero}")
    return int(text)


def parse_http_port(text: str | None) -> int | Literal["off"] | None:
    """The value of ``--http-port``; None if it was not given."""
    return None if text is None else parse_optional_port(text, flag="--http-port")


def parse_optional_port(text: str, *, flag: str) -> int | Literal["off"]:
    """A port, 0 or "off"."""
    if text == "off":
        return "off"
    return parse_port(text, flag=flag, zero="any free one; off for none")


def parse_transports(text: str) -> tuple[str, ...]:
    """Parse a list of backends such as ``shm,nixl,zmq``, keeping its order. zmq is always included, and put last."""
    given = tuple(dict.fromkeys(part.strip() for part in text.split(",") if part.strip()))
    for name in given:
        _one_of("--transports", name, TRANSPORTS)
    return (*(name for name in given if name != TRANSPORTS[-1]), TRANSPORTS[-1])


def parse_advertise(text: str) -> tuple[str, int | None]:
    """(IP address, port or None) from ``IP``, ``IP:PORT``, ``[IPv6]`` or ``[IPv6]:PORT``.

    Hostnames are rejected, since gossip carries only IP addresses.
    """
    match = re.fullmatch(r"(?:\[([^\[\]]+)\]|([^\[\]:]+))(?::(\d{1,5}))?", text)
    host = text
    port = None
    if match:
        host = match[1] or match[2]
        port = match[3]

    address = _ip(host)
    if address is None or address.is_unspecified or (port is not None and not 0 < int(port) <= 65535):
        raise SettingsError(f"--advertise {text!r} is not an address: write IP or IP:PORT, for example 10.0.0.5:7951")
    return str(address), None if port is None else int(port)


def parse_engine_events(text: str) -> tuple[str, str]:
    """(where an engine publishes its events, where it replays them or "") from ``URL`` or ``URL,URL``."""
    url, _, replay = map(str.strip, text.partition(","))
    endpoints = [url]
    if "," in text:
        endpoints.append(replay)

    for endpoint in endpoints:
        match = re.fullmatch(r"ipc://.+|tcp://(?:\[[0-9A-Fa-f:.%]+\]|[^\[\]:/;*\s]+):(\d{1,5})", endpoint)
        if not match or (match[1] and not 0 < int(match[1]) <= 65535):
            raise SettingsError(
                f"--engine-events {redacted_address(text)!r}: give the engine's KV events endpoint, such as "
                "tcp://127.0.0.1:5557, and after a comma its replay_endpoint, if it has one"
            )
    return url, replay


def is_loopback(host: str) -> bool:
    """Whether only processes of this host can connect to `host`: 127.0.0.0/8, ``::1``, ``localhost``."""
    address = _ip(host)
    if address is None:
        return host == "localhost"
    return address.is_loopback and (address.version == 4 or str(address) == "::1")


def _ip(text: str) -> IPv4Address | IPv6Address | None:
    from ipaddress import ip_address  # imported here because `kvmesh --help` does not need it

    try:
        return ip_address(text)
    except ValueError:
        return None


def _one_of(flag: str, value: str, values: tuple[str, ...]) -> None:
    if value not in values:
        raise SettingsError(f"{flag} {value!r}: use one of {', '.join(values)}")


def parse_address(text: str, *, flag: str, port: int = MESH_PORT_DEFAULT) -> tuple[str, int]:
    """(host, port) from ``HOST:PORT`` or ``[IPv6]:PORT``. `port` is only for the error message's example."""
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.%]+)\]|([^\[\]:/\s]+)):(\d{1,5})", text)
    if not match or not 0 < int(match[3]) <= 65535:
        shown = redacted_address(text)
        raise SettingsError(f"{flag} {shown!r} is not an address: write HOST:PORT, for example 127.0.0.1:{port}")
    return match[1] or match[2], int(match[3])


def split_addresses(texts: Sequence[str] | None) -> tuple[str, ...]:
    """The addresses in a flag's values. Each value may have several, with spaces or commas between them."""
    return tuple(address for text in texts or () for address in text.replace(",", " ").split())


def parse_seeds(texts: Sequence[str] | None, membership: str) -> tuple[str, ...]:
    """The addresses in the values of ``--join``. A bare host gets the default port."""
    port = MESH_PORT_DEFAULT if membership == "static" else GOSSIP_PORT_DEFAULT
    return tuple(with_default_port(address, port) for address in split_addresses(texts))


def with_default_port(text: str, port: int) -> str:
    """``HOST:PORT`` for a host name or IP address. Other text is returned unchanged."""
    if text.isdecimal() or redacted_address(text) != text:  # a port without its host, or a misplaced secret
        return text
    if ":" in text and _ip(text) is not None:
        return f"[{text}]:{port}"
    return f"{text}:{port}" if re.fullmatch(r"[^\[\]:/\s]+|\[.+\]", text) else text
