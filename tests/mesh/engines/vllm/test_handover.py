"""Parsing of client-supplied handover parameters, and the limits on the blocks that a prefill engine holds for saving.

`test_families` tests handovers between complete engines."""

import json
import threading
from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm.scheduler.handover.params import _warn_once, handover_of, log_unusable_handover
from kvmesh.engines.vllm.scheduler.handover_sender import HANDOVER_HOLD_S, HandoverSender
from kvmesh.protocol.handover import FIELD, ID_FIELD, Chain, Handover
from tests.support.chunks import SPACE


@pytest.mark.parametrize(
    "given",
    [None, 1, "x", {}, {"tp": 0, "chains": []}, {"tp": 10**9, "chains": []}, {"tp": 1, "chains": [["a", "b", -1]]},
     {"tp": 1, "chains": [["a", "b", 1]] * 257}, {"tp": 1, "chains": [["a", "b" * 999, 1]]},
     {"tp": 1, "node": "b", "wait_s": 1201}, {"tp": 1, "node": "b", "wait_s": float("nan")}],
)  # fmt: skip
def test_malformed_handover_is_ignored_and_logged(given, caplog):
    request = SimpleNamespace(kv_transfer_params={FIELD: given})
    assert handover_of(request) is None
    _warn_once.cache_clear()
    log_unusable_handover(request)
    assert "kvmesh_handover is invalid" in caplog.text


def test_a_handover_survives_a_proxy_that_turns_all_numbers_into_floats():
    handover = Handover(2, [Chain("tag", "node", 3, 1)])
    params = json.loads(json.dumps(handover.params()), parse_int=float)
    assert handover_of(SimpleNamespace(kv_transfer_params=params)) == handover
    assert handover_of(SimpleNamespace(kv_transfer_params={FIELD: {"tp": 1.5}})) is None


@pytest.mark.parametrize(("has_media", "media", "errors"), [(True, [], 1), (True, ["image"], 0), (False, [], 0)])
def test_decode_request_missing_its_multimodal_inputs_logs_an_error(has_media, media, errors, caplog):
    params = Handover(1, has_media=has_media).params()
    log_unusable_handover(SimpleNamespace(request_id="r", kv_transfer_params=params, mm_features=media))
    assert [record.levelname for record in caplog.records] == ["ERROR"] * errors


def test_clients_request_id_is_logged_in_one_short_line(caplog):
    params = Handover(1, has_media=True).params()
    log_unusable_handover(SimpleNamespace(request_id="x\nERROR" * 10_000, kv_transfer_params=params, mm_features=[]))

    [line] = caplog.messages
    assert line.isprintable()
    assert len(line) < 500


def test_handover_params_round_trip():
    handover = Handover(2, [Chain("tag", "node", 3)])
    assert handover_of(SimpleNamespace(kv_transfer_params=handover.params())) == handover


def test_sender_bounds_held_blocks_and_hold_time_and_signals_each_request_once():
    now, saving, signals = [0.0], {"a", "b", "c"}, []
    saves = SimpleNamespace(
        savers=[SimpleNamespace(id=0, rank=0, kind=0, shard=(0, 1))],
        saving_upto=lambda tracker: {(0, False): 1} if tracker.request.request_id in saving else {},
    )
    sender = HandoverSender(
        saves, {0: "p"}, lambda signal: signals.append((signal.id, signal.end)), 100, lambda: now[0]
    )
    lookup = SimpleNamespace(done=threading.Event(), by_cache={0: SPACE})
    lookup.done.set()

    def is_held(name, blocks):
        request = SimpleNamespace(request_id=name, kv_transfer_params={ID_FIELD: name})
        tracker = SimpleNamespace(request=request, lookup=lookup, media=())
        return sender.finish(tracker, [[1] * blocks], is_prefilled=True)[0]

    taken = [is_held(name, blocks) for name, blocks in {"saved": 1, "a": 30, "b": 20, "c": 1}.items()]
    assert (taken, sender.take_released()) == ([False, True, True, False], [])
    saving -= {"b", "c"}
    assert sender.take_released() == ["b"]
    now[0] = HANDOVER_HOLD_S
    assert (sender.take_released(), sender.is_busy) == (["a"], False)
    assert signals == [("saved", "saved"), ("b", "saved"), ("c", "saved"), ("a", "failed")]
