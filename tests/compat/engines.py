"""What users write into the flags of vLLM and SGLang, and the counters that vLLM shows.

Both engines name a class of ours in their flags, and make it with their own objects. Here their modules are stand-ins
that have every name, so this works on every machine. They stay in the process: these sources come last.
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
    "fixed_weights": True,
    "training_run": "run",
    "engine_url": "http://127.0.0.1:9",
    "tails": False,
    "role": "prefill",
}
HINTS = {"keep_s": 1.5, "label": "l", "until_used": False}
ANYTHING = mock.MagicMock()


class StandInType(ABCMeta):
    """Of classes that have every attribute."""

    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return ANYTHING


class StandIn(ModuleType):
    """A module with every class. Names in small letters are modules."""

    __path__ = ()
    __version__ = "0"

    def __getattr__(self, name):
        if not name[0].isupper():
            raise AttributeError(name)
        content = {"__init__": lambda *_, **__: None, "__getattr__": lambda *_: ANYTHING}
        setattr(self, name, StandInType(name, (), content))
        return getattr(self, name)


class StandIns:
    """Makes the modules of both engines."""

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
    """For `fields.compare_sources`."""
    return [
        ("kv_connector_extra_config", "vLLM", partial(taken, connect_vllm)),
        ("hicache-storage-backend-extra-config", "SGLang", partial(taken, connect_sglang)),
        ("ec_connector_extra_config", "vLLM", partial(taken, connect_encoder)),
        ("kv_transfer_params.kvmesh", "a request to vLLM", hints),
        ("metrics of vLLM", "its connector", partial(counters, "MeshConnector")),
        ("metrics of vLLM's encoder", "its connector", partial(counters, "MeshEncoderConnector")),
    ]


def our_class(engine, name):
    if StandIns not in sys.meta_path:
        sys.meta_path.insert(0, StandIns)
    return getattr(import_module(f"kvmesh.engines.{engine}"), name)


def connect_vllm(config):
    transfer = SimpleNamespace(kv_connector_extra_config=config)
    our_class("vllm", "MeshConnector")(SimpleNamespace(kv_transfer_config=transfer), "worker", None)


def connect_encoder(config):
    transfer = SimpleNamespace(ec_connector_extra_config=config)
    worker = ANYTHING  # as every attribute of vLLM's class of roles
    our_class("vllm", "MeshEncoderConnector")(mock.MagicMock(ec_transfer_config=transfer), worker)


def connect_sglang(config):
    ranks = {"tp_rank": 0, "pp_rank": 0, "attn_cp_rank": 0, "pp_size": 1}
    our_class("sglang", "MeshStorage")(SimpleNamespace(extra_config=config, **ranks))


def taken(connect):
    """{name: kind} of the settings. Others are refused."""
    logging.disable()  # they complain of the stand-ins
    found = {}
    for name, value in SETTINGS.items():
        with suppress(ValueError):
            connect({name: value})
            found[name] = kind_of(value)
    logging.disable(logging.NOTSET)
    return found


def hints():
    """{name: kind} of the hints that arrive. No public name shows that without a running vLLM."""
    try:
        hint_of = our_class("vllm.hints", "hint_of")  # where the released commits have it, for --record
    except ModuleNotFoundError:
        hint_of = our_class("vllm.scheduler.request_tracker", "hint_of")
    found = {name: hint_of(SimpleNamespace(kv_transfer_params={"kvmesh": {name: HINTS[name]}})) for name in HINTS}
    return {name: kind_of(value) for name, value in HINTS.items() if getattr(found[name], name, None) == value}


def counters(connector):
    ANYTHING.reset_mock()
    our_class("vllm", connector).build_prom_metrics(None, {}, ["engine"], {})
    return {call.args[0]: "counter" for call in ANYTHING.call_args_list if call.args}
