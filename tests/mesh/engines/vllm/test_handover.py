"""What any client may send for a handover, and the bounds on held blocks. `test_families` has whole engines."""

import json
from types import SimpleNamespace

import pytest

from kvmesh.engines.vllm.handover import HANDOVER_HOLD_S, HeldBlocks, _warn_once, handover_of, log_unusable_handover
from kvmesh.protocol.handover import FIELD, Chain, Handover


@pytest.mark.parametrize(
    "given",
    [None, 1, "x", {}, {"tp": 0, "chains": []}, {"tp": 10**9, "chains": []}, {"tp": 1, "chains": [["a", "b", -1]]},
     {"tp": 1, "chains": [["a", "b", 1]] * 257}, {"tp": 1, "chains": [["a", "b" * 999, 1]]},
     {"tp": 1, "node": "b", "wait_s": 61}, {"tp": 1, "node": "b", "wait_s": float("nan")}],
)  # fmt: skip
def test_a_malformed_handover_is_none_and_is_logged(given, caplog):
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
def test_a_decode_request_that_has_lost_its_media_is_an_error(has_media, media, errors, caplog):
    params = Handover(1, has_media=has_media).params()
    log_unusable_handover(SimpleNamespace(request_id="r", kv_transfer_params=params, mm_features=media))
    assert [record.levelname for record in caplog.records] == ["ERROR"] * errors


def test_a_response_is_what_the_decoder_takes():
    handover = Handover(2, [Chain("tag", "node", 3)])
    assert handover_of(SimpleNamespace(kv_transfer_params=handover.params())) == handover


def test_blocks_are_held_within_a_share_and_a_time():
    now, saving = [0.0], {"a", "b", "c"}
    held = HeldBlocks(100, lambda: now[0])
    wanted = {"saved": 1, "a": 30, "b": 20, "c": 1}
    taken = [held.hold(name, blocks, lambda name=name: name in saving) for name, blocks in wanted.items()]
    assert (taken, held.take_released()) == ([False, True, True, False], [])
    saving.remove("b")
    assert held.take_released() == ["b"]
    now[0] = HANDOVER_HOLD_S
    assert (held.take_released(), bool(held)) == (["a"], False)
