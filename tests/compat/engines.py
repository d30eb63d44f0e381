"""Collects the vLLM and SGLang connectors' settings, request hints and metrics, for the compatibility check.

The engines' modules are stubbed, so neither engine has to be installed. The stubs stay in `sys.modules`, so run these
checks after all others.
"""

import logging
import sys
from abc import ABCMeta
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from unittest import mock

from tests.compat.fields import kind_of

SETTINGS = {
    "socket": "/none",
    "revision": "1",
    "model": "m",
    "tenant": "t",
    "chunk_tokens": 256,
    "deadline_s": 1.5,
    "training_run": "run",
    "engine_url": "http://127.0.0.1:9",
    "tails": False,
    "role": "prefill",
}
HINTS = {"keep_s": 1.5, "label": "l", "until_used": False}
ANYTHING = mock.MagicMock()


class StandInType(ABCMeta):
    """A metaclass whose classes return a mock for any attribute."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return ANYTHING


class StandIn(ModuleType):
    """A stub module that creates a stub class for any capitalized name. Lowercase names are imported as submodules."""

    __path__ = ()
    __version__ = "0"

    def __getattr__(self, name):
        if not name[0].isupper():
            raise AttributeError(name)
        content = {"__init__": lambda *_, **__: None, "__getattr__": lambda *_: ANYTHING}
        setattr(self, name, StandInType(name, (), content))
        return getattr(self, name)


class StandIns:
    """An import hook that provides a stub module for every module of vLLM and SGLang."""

    @staticmethod
    def find_spec(name, *_):
        return ModuleSpec(name, StandIns, is_package=True) if name.split(".")[0] in ("vllm", "sglang") else None

    @staticmethod
    def create_module(spec):
        return StandIn(spec.name)

    @staticmethod
    def exec_module(module):
        pass


def sources():
    """(name, origin, function that reads the fields) tuples for `fields.compare_sources`: the connectors' settings,
    request hints and Prometheus counters."""
    return [
        ("kv_connector_extra_config", "vLLM", partial(accepted_settings, connect_vllm)),
        ("hicache-storage-backend-extra-config", "SGLang", partial(accepted_settings, connect_sglang)),
        ("ec_connector_extra_config", "vLLM", partial(accepted_settings, connect_encoder)),
        ("kv_transfer_params.kvmesh", "a request to vLLM", hints),
        ("metrics of vLLM", "its connector", partial(counters, "MeshConnector")),
        ("metrics of vLLM's encoder", "its connector", partial(counters, "MeshEncoderConnector")),
    ]


def install_stubs():
    """Also unloads the installed engines and their connectors, which the check of names has imported."""
    packages = ("vllm.", "sglang.", "kvmesh.engines.vllm.", "kvmesh.engines.sglang.")
    for name in [name for name in sys.modules if f"{name}.".startswith(packages)]:
        del sys.modules[name]

    sys.meta_path.insert(0, StandIns)


def import_from_engine(engine, name):
    if StandIns not in sys.meta_path:
        install_stubs()
    return getattr(import_module(f"kvmesh.engines.{engine}"), name)


def connect_vllm(config):
    transfer = SimpleNamespace(kv_connector_extra_config=config)
    engine = SimpleNamespace(kv_transfer_config=transfer, model_config=None)
    import_from_engine("vllm", "MeshConnector")(engine, "worker", None)


def connect_encoder(config):
    transfer = SimpleNamespace(ec_connector_extra_config=config)
    worker = ANYTHING  # the stub of vLLM's connector role enum returns this mock for every member
    engine = mock.MagicMock(ec_transfer_config=transfer, **{"model_config.multimodal_config": None})
    import_from_engine("vllm", "MeshEncoderConnector")(engine, worker)


def connect_sglang(config):
    ranks = {"tp_rank": 0, "pp_rank": 0, "attn_cp_rank": 0, "pp_size": 1}
    import_from_engine("sglang", "MeshStorage")(SimpleNamespace(extra_config=config, **ranks))


def accepted_settings(connect):
    """{name: JSON type} of the `SETTINGS` with which `connect` constructs a connector without a `ValueError`."""
    logging.disable()  # the stubbed engine modules make the connectors log spurious problems
    found = {}
    for name, value in SETTINGS.items():
        with suppress(ValueError):
            connect({name: value})
            found[name] = kind_of(value)
    logging.disable(logging.NOTSET)
    return found


def hints():
    """{name: JSON type} of the retention hints that the vLLM connector reads from a request's `kv_transfer_params`.

    This calls an internal function, because the public interface needs a running vLLM.
    """
    try:
        hint_of = import_from_engine("vllm.hints", "hint_of")  # the old module path, for --record on earlier releases
    except ModuleNotFoundError:
        hint_of = import_from_engine("vllm.scheduler.request_tracker", "hint_of")
    found = {name: hint_of(SimpleNamespace(kv_transfer_params={"kvmesh": {name: HINTS[name]}})) for name in HINTS}
    return {name: kind_of(value) for name, value in HINTS.items() if getattr(found[name], name, None) == value}


def counters(connector):
    ANYTHING.reset_mock()
    import_from_engine("vllm", connector).build_prom_metrics(None, {}, ["engine"], {})
    return {call.args[0]: "counter" for call in ANYTHING.call_args_list if call.args}
