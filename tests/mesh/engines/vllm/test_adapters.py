"""The scheduler side's knowledge of LoRA adapters. tests/vllm/test_changing_weights.py has real workers."""

import logging
from types import SimpleNamespace as Fields

import pytest

from kvmesh.base.errors import UnsupportedModelError
from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm.scheduler.adapters import LoadedAdapters
from kvmesh.engines.weights import adapter_fingerprint
from kvmesh.protocol.engine_report import EngineReport


class Request:
    """``vllm/v1/request.py``, with a hash function that shows its input."""

    def __init__(self, adapter):
        self.lora_request = adapter
        self.cache_salt = "customer"
        self.block_hashes = []
        self._block_hasher = lambda request: [(adapter.lora_name, adapter.lora_path, request.cache_salt)]
        self.update_block_hashes()

    def update_block_hashes(self):
        self.block_hashes.extend(self._block_hasher(self))


@pytest.fixture
def notices():
    return Notices(logging.getLogger("engine"))


@pytest.fixture
def adapters(notices):
    return LoadedAdapters(notices)


@pytest.fixture
def write(tmp_path):
    """Write the adapter's files, and return their fingerprint."""

    def write(content):
        (tmp_path / "adapter_config.json").write_text("{}")
        (tmp_path / "adapter_model.safetensors").write_text(content)
        return adapter_fingerprint(tmp_path)

    return write


@pytest.fixture
def adapter(tmp_path):
    return lambda number=1, name="sql": Fields(lora_int_id=number, lora_name=name, lora_path=str(tmp_path))


def block_hash(adapters, adapter):
    request = Request(adapter)
    adapters.separate(request)
    assert request.cache_salt == "customer"
    return request.block_hashes[0]


def test_only_later_weights_under_a_name_and_path_get_other_block_hashes(adapters, adapter):
    plain = Request(adapter()).block_hashes[0]
    adapters.note_present({(1, "old")})
    assert block_hash(adapters, adapter()) == plain
    assert not adapters.note_loads({(1, "old")}), "it was evicted, and loaded again"
    assert (block_hash(adapters, adapter()), adapters.was_updated(adapter())) == (plain, False)

    assert adapters.note_present({(1, "new")}) == {1}
    swapped = block_hash(adapters, adapter())

    assert swapped == block_hash(adapters, adapter())
    assert len({plain, swapped, block_hash(adapters, adapter(2))}) == 3
    assert adapters.was_updated(adapter())


def test_adapter_that_was_forgotten_cannot_hit_old_blocks(adapter, notices, monkeypatch):
    monkeypatch.setattr("kvmesh.engines.vllm.scheduler.adapters.ADAPTERS_MAX", 4)
    adapters = LoadedAdapters(notices)
    old = block_hash(adapters, adapter())
    for number in range(2, 10):
        block_hash(adapters, adapter(number, f"other {number}"))

    assert block_hash(adapters, adapter(10)) != old


def test_files_that_change_between_a_lookup_and_the_first_load_are_noticed(adapters, adapter, write):
    """The class `LLM` loads an adapter in its first step."""
    old = write("old")
    block_hash(adapters, adapter())
    assert adapters.fingerprint(adapter()) == old

    new = write("newer")

    assert adapters.note_loads({(1, new)}) == {1}
    assert adapters.fingerprint(adapter()) == new


def test_late_report_of_a_step_does_not_bring_old_weights_back(adapters, adapter, write):
    new = write("new")
    adapters.note_present({(1, new)})

    assert adapters.note_loads({(1, "old")}) == {1}
    assert adapters.loaded_fingerprint(adapter()) == ""


def test_notice_lasts_while_files_differ_from_the_loaded_weights(adapters, adapter, write, notices):
    adapters.note_present({(1, write("old"))})
    new = write("newer")
    with pytest.raises(UnsupportedModelError):
        adapters.fingerprint(adapter())
    assert [notice.remedy for notice in notices.add_to(EngineReport()).notices] == ["load it again"]

    adapters.note_present({(1, new)})

    assert adapters.fingerprint(adapter()) == new
    assert not notices.add_to(EngineReport()).notices


@pytest.mark.parametrize("case", ["workers differ", "a worker cannot tell"])
def test_adapter_is_not_shared_unless_all_workers_have_its_files(adapters, adapter, write, case):
    files = write("weights")
    adapters.note_present({(1, files)})

    assert adapters.note_present({(1, files), (1, "other")} if case == "workers differ" else None) == {1}
    with pytest.raises(UnsupportedModelError, match="cannot trace its weights"):
        adapters.fingerprint(adapter())
