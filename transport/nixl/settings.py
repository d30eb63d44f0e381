"""The operator's settings for NIXL, and the RDMA NICs that this process can use.

Reads /sys and /dev at each call, and opens no device. Imports neither NIXL nor numpy: ``kvmesh --help`` imports this.
"""

from __future__ import annotations

import contextlib
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvmesh.base.errors import SettingsError

NIXL_INSTALL: Final = "pip install --no-deps 'nixl-cu12>=1.5.1,<1.7'"
NIXL_PLUGINS: Final = ("ucx", "libfabric")
SYS_CLASS = Path("/sys/class")
VERBS_DEVICES = Path("/dev/infiniband")
PORT_DOWN: Final = "no port is active"
NVIDIA_NIC_VENDOR: Final = "0x15b3"
"""Mellanox's PCI vendor id."""


@dataclass(frozen=True, slots=True)
class NixlSettings:
    """How NIXL moves bytes between hosts. An invalid value raises `SettingsError`, which names the flag."""

    plugin: str = NIXL_PLUGINS[0]
    devices: str = ""
    """The NICs to use, in the syntax of ``UCX_NET_DEVICES``. Empty means all."""
    rails: int = 0
    """How many NICs one read may be striped across. 0 means NIXL's default, which is 2."""

    def __post_init__(self) -> None:
        if self.plugin not in NIXL_PLUGINS:
            raise SettingsError(f"--nixl-plugin {self.plugin!r}: use one of {', '.join(NIXL_PLUGINS)}")
        if not re.fullmatch(r"([^\s,]+(,[^\s,]+)*)?", self.devices):
            raise SettingsError(f"--nixl-devices {self.devices!r}: write for example mlx5_0:1,mlx5_1:1")
        if self.rails < 0:
            raise SettingsError(f"--nixl-rails {self.rails}: use 1 or more, or 0 for NIXL's default")
        if self.plugin != "ucx" and (self.devices or self.rails):
            raise SettingsError(f"--nixl-devices and --nixl-rails are for ucx: {self.plugin} selects its own NICs")


NIXL_DEFAULTS: Final = NixlSettings()


def rdma_cards() -> dict[str, str]:
    """Map the name of each RDMA NIC on the host to the reason why this process cannot use it, or to "" if it can.

    A container sees the host's NICs in /sys even if it lacks their device files. UCX requires a readable and writable
    character device (``uct_ib_device_is_accessible``).
    """
    verbs = _verbs_devices()
    return {card.name: _fault(card, verbs.get(card.name)) for card in sorted(SYS_CLASS.glob("infiniband/*"))}


def has_rdma() -> bool:
    """Whether this process can open an RDMA NIC. Its ports may still be down, as they are soon after a boot."""
    return any(fault in ("", PORT_DOWN) for fault in rdma_cards().values())


def active_ports(settings: NixlSettings) -> set[str]:
    """The active ports of the usable NICs, such as ``mlx5_0:1``. If `settings` lists ports, only those count."""
    cards = rdma_cards()
    is_usable = {}
    for card, fault in cards.items():
        for state in SYS_CLASS.glob(f"infiniband/{card}/ports/*/state"):
            is_usable[f"{card}:{state.parent.name}"] = not fault and _is_active(state)

    listed = set((settings.devices or os.environ.get("UCX_NET_DEVICES", "")).split(","))
    ports = listed if listed.issubset(is_usable) else set(is_usable)  # any other syntax is left to UCX
    return {port for port in ports if is_usable[port]}


def opened_cards() -> list[str]:
    """The RDMA NICs that this process has open."""
    files = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # it was closed meanwhile
            files.add(descriptor.readlink())
    return sorted(card for card, device in _verbs_devices().items() if device in files)


def is_nvidia(card: str) -> bool:
    """Whether the NIC is NVIDIA's, the only vendor whose driver is in NIXL's wheel."""
    return _read(SYS_CLASS / "infiniband" / card / "device/vendor") == NVIDIA_NIC_VENDOR


def _verbs_devices() -> dict[str, Path]:
    return {_read(path): VERBS_DEVICES / path.parent.name for path in SYS_CLASS.glob("infiniband_verbs/*/ibdev")}


def _is_active(state: Path) -> bool:
    return _read(state).endswith(": ACTIVE")


def _fault(card: Path, device: Path | None) -> str:
    if device is None:
        return "the kernel module ib_uverbs is not loaded"
    if not os.access(device, os.R_OK | os.W_OK) or not device.is_char_device():
        return f"{device} is missing or not accessible"
    if not any(_is_active(state) for state in card.glob("ports/*/state")):
        return PORT_DOWN
    return ""


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
