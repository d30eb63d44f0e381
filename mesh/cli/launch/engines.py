"""What vLLM and SGLang need on their command lines to use kvmesh. Whatever the user has set wins."""

from __future__ import annotations

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, ClassVar, Final

import msgspec

from kvmesh.base.errors import SettingsError
from kvmesh.cli.launch.command_line import CommandLine, read_settings

VLLM_CONNECTOR: Final = {"kv_connector": "MeshConnector", "kv_connector_module_path": "kvmesh.engines.vllm"}
VLLM_SHUTDOWN_S: Final = 300
"""After SIGTERM, vLLM finishes its open requests for this long. By default it drops them."""
SGLANG_BACKEND: Final = {
    "backend_name": "kvmesh",
    "class_name": "MeshStorage",
    "module_path": "kvmesh.engines.sglang",
    "interface_v1": 1,
    "hicache_storage_pass_prefix_keys": True,
}
SGLANG_PAGE_TOKENS: Final = 64
EXTRA: Final = "kv_connector_extra_config"


class EngineCommand(ABC):
    """An engine's command. The constructor raises `SettingsError` if the engine cannot use kvmesh with it."""

    PORT_DEFAULT: ClassVar[int]
    PLUGINS_VARIABLE: ClassVar[str]

    def __init__(self, line: CommandLine) -> None:
        self.line = line
        self.port = line.number("--port", default=self.PORT_DEFAULT)
        self.settings = self._read_settings()
        """The connector's settings, which `words` puts into the command."""

    @property
    def host(self) -> str:
        """The address on which the user has told the engine to listen; empty if none."""
        return str(self.line.value("--host") or "")

    @property
    def has_tls(self) -> bool:
        """Whether the engine serves HTTPS."""
        return bool(self.line.value("--ssl-certfile"))

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables to set. An engine that has a list of plugins loads no other."""
        plugins = os.environ.get(self.PLUGINS_VARIABLE)
        if plugins is None or "kvmesh" in plugins.split(","):
            return {}
        return {self.PLUGINS_VARIABLE: ",".join(filter(None, [plugins, "kvmesh"]))}

    @property
    @abstractmethod
    def takes_requests(self) -> bool:
        """Whether kvmesh's routers can send requests to this process."""

    @abstractmethod
    def words(self, listen_at: str) -> list[str]:
        """The whole command. `listen_at`: the address on which the engine must listen for routers."""

    @abstractmethod
    def _read_settings(self) -> dict[str, Any]:
        """The connector's settings that the user has given."""


class VllmCommand(EngineCommand):
    """``vllm serve``. Another connector stays, beside kvmesh's in a ``MultiConnector``."""

    PORT_DEFAULT = 8000
    PLUGINS_VARIABLE = "VLLM_PLUGINS"
    FLAG = "--kv-transfer-config"

    @property
    def takes_requests(self) -> bool:
        """Not without an API server on a known TCP port."""
        return bool(self.port) and not (self.line.is_on("--headless") or self.line.value("--uds"))

    def words(self, listen_at: str) -> list[str]:
        """vLLM listens on all IPv4 addresses by itself."""
        line = self.line
        if ":" in listen_at:
            line.add_default("--host", listen_at)
        if line.is_on("--data-parallel-multi-port-external-lb") and "engine_url" in self.settings:
            ranks = line.number("--data-parallel-size-local", "-dpl", "--data-parallel-size", "-dp", default=1)
            self.settings.setdefault("engine_ports", ranks)

        line.add_default("--shutdown-timeout", str(VLLM_SHUTDOWN_S))
        line.add_default("--enable-prompt-tokens-details")
        line.replace(self.FLAG, json.dumps(self._transfer))
        return line.words

    def _read_settings(self) -> dict[str, Any]:
        if self.line.value("--kv-offloading-size") is not None:  # ``_post_init_kv_transfer_config`` in vLLM's config
            raise SettingsError("remove --kv-offloading-size: with it, vLLM replaces kvmesh's connector by its own")

        self._transfer = self.line.json_object(self.FLAG)
        try:
            own = self._own_connector()
            own.setdefault("kv_role", "kv_both")
            own |= VLLM_CONNECTOR
            own[EXTRA] = settings = msgspec.convert(own.get(EXTRA) or {}, dict[str, Any])
        except (msgspec.ValidationError, TypeError, AttributeError):
            raise SettingsError(f"the engine's {self.FLAG}: {EXTRA} has the wrong form") from None
        return settings

    def _own_connector(self) -> dict[str, Any]:
        """The part of `_transfer` that configures kvmesh's connector, which is added if it is missing."""
        name = self._transfer.get("kv_connector")
        if name in (None, VLLM_CONNECTOR["kv_connector"]):
            return self._transfer

        if name != "MultiConnector":
            other = self._transfer
            shared = {key: value for key, value in other.items() if key not in (*VLLM_CONNECTOR, EXTRA)}
            self._transfer = shared | {"kv_connector": "MultiConnector", "kv_role": "kv_both"}
            other.pop("engine_id", None)  # vLLM passes the outer one on, and fails if a child has its own
            self._transfer[EXTRA] = {"connectors": [other]}

        connectors: list[dict[str, Any]] = self._transfer.setdefault(EXTRA, {}).setdefault("connectors", [])
        for connector in connectors:
            if connector.get("kv_connector") == VLLM_CONNECTOR["kv_connector"]:
                return connector

        connectors.append({})
        return connectors[-1]


class SglangCommand(EngineCommand):
    """SGLang's server, with kvmesh as the storage backend of its hierarchical cache."""

    PORT_DEFAULT = 30000
    PLUGINS_VARIABLE = "SGLANG_PLUGINS"
    FLAG = "--hicache-storage-backend-extra-config"

    @property
    def takes_requests(self) -> bool:
        """Prefill and decode servers take only those of SGLang's gateway."""
        is_disaggregated = self.line.value("--disaggregation-mode") not in (None, "null")
        return bool(self.port) and not (is_disaggregated or self.line.number("--node-rank", default=0))

    def words(self, listen_at: str) -> list[str]:
        """SGLang listens only on loopback by itself."""
        line = self.line
        if self.takes_requests:
            line.add_default("--host", listen_at)
        line.add_default("--page-size", str(SGLANG_PAGE_TOKENS))
        line.add_default("--enable-cache-report")

        if line.value("--disaggregation-mode") != "decode":  # a decode server has no prefix cache
            line.add_default("--enable-hierarchical-cache")
        line.add_default("--hicache-storage-backend", "dynamic")
        line.replace(self.FLAG, json.dumps(self.settings))
        return line.words

    def _read_settings(self) -> dict[str, Any]:
        given = self.line.value(self.FLAG)
        if isinstance(given, str) and given.startswith("@"):
            settings = read_settings(Path(given[1:]), f"the engine's {self.FLAG}")
        else:
            settings = self.line.json_object(self.FLAG)

        backend = self.line.value("--hicache-storage-backend") or "dynamic"
        module = settings.get("module_path", SGLANG_BACKEND["module_path"])
        if (backend, module) != ("dynamic", SGLANG_BACKEND["module_path"]):
            raise SettingsError(f"SGLang takes one storage backend: remove --hicache-storage-backend and {self.FLAG}")
        return SGLANG_BACKEND | settings


_PROGRAMS: Final[dict[tuple[str, str], type[EngineCommand]]] = {
    ("vllm", "serve"): VllmCommand,
    ("vllm.entrypoints.cli.main", "serve"): VllmCommand,
    ("-m", "vllm.entrypoints.openai.api_server"): VllmCommand,
    ("sglang", "serve"): SglangCommand,
    ("-m", "sglang.launch_server"): SglangCommand,
}
"""The two words that start an engine. A wrapper such as numactl may come before them."""


def engine_command(words: Sequence[str]) -> EngineCommand | None:
    """The engine that a command starts; None for another program."""
    for index, (first, second) in enumerate(pairwise(words)):
        if engine := _PROGRAMS.get((os.path.basename(first), second)):
            return engine(CommandLine(words, index + 2))
    return None
