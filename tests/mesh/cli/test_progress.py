"""Long commands show their progress and the time left on stderr, also without a terminal."""

import pytest

from kvmesh.cli.output.progress import Progress


def shown(capsys, *times_s):
    """The output for work of which a tenth is done at each of these times."""
    with Progress("simulating", 10, iter((0, *times_s)).__next__) as progress:
        for _ in times_s:
            progress.advance(1)

    out, err = capsys.readouterr()
    assert not out
    return err


def test_log_gets_a_line_every_30_seconds(capsys):
    assert shown(capsys, 10, 20, 30, 40, 50, 60, 70).splitlines() == [
        "kvmesh: simulating: 30%, about 70s left",
        "kvmesh: simulating: 60%, about 40s left",
    ]


@pytest.mark.parametrize(("term", "is_shown"), [("xterm", True), ("dumb", False)])
def test_terminal_that_can_redraw_gets_a_bar_at_once(capsys, monkeypatch, term, is_shown):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", term)
    assert ("10%, about 9.0s left" in shown(capsys, 1)) == is_shown
