"""What an invalid retention hint writes to an engine's log."""

import logging

import pytest

from kvmesh.engines.hints import Hint, hint_in
from kvmesh.keys.label_sets import UNREADABLE_LABEL


@pytest.mark.parametrize(
    "name",
    ["keeps", "x\nERROR out of memory \x1b[2J", "k" * 1_000_000, "\u2028" * 1000, "half an emoji \ud83d"],
    ids=["misspelt", "escapes", "long", "long escapes", "surrogate"],
)
def test_unknown_field_is_named_in_one_short_line(name, caplog):
    hint = hint_in({"kvmesh": {name: 1, "label": "ticket"}}, "kv_transfer_params", logging.getLogger(name[:5]))

    [line] = caplog.messages
    assert hint.label == "ticket"
    assert line.isprintable()
    assert len(line) < 400
    assert name != "keeps" or "`keeps`" in line


def test_label_with_half_an_emoji_is_unreadable():
    hint = hint_in({"kvmesh": {"label": "ticket \ud83d"}}, "custom_params", logging.getLogger("engine"))
    assert hint == Hint(label=UNREADABLE_LABEL)
