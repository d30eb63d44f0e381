"""Formatting of sizes, durations and tables in the CLI's output."""

import io
import re

import pytest

from kvmesh.cli.output import (
    Column,
    counted,
    human_age,
    human_bytes,
    human_count,
    human_duration,
    print_table,
    printable,
)


@pytest.mark.parametrize(
    ("count", "text"),
    [(None, "-"), (0, "0 B"), (1023, "1023 B"), (1024, "1.0 KiB"), (4 << 30, "4.0 GiB"), (3 << 50, "3072.0 TiB")],
)
def test_human_bytes_uses_binary_units(count: int | None, text: str):
    assert human_bytes(count) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(None, "-"), (-1, "-"), (0.04, "0.0s"), (9.94, "9.9s"), (10, "10s"), (119, "119s"), (120, "2m"), (7200, "2h"),
     (86400 * 3, "3d")],
)  # fmt: skip
def test_human_age_picks_unit(seconds: float | None, text: str):
    assert human_age(seconds) == text


@pytest.mark.parametrize(("seconds", "text"), [(None, "-"), (0.000312, "0.31 ms"), (0.0124, "12 ms"), (1.2, "1.20 s")])
def test_human_duration_picks_unit(seconds: float | None, text: str):
    assert human_duration(seconds) == text


def test_counts_have_separators_and_plurals():
    assert (human_count(None), human_count(12345)) == ("-", "12,345")
    assert (counted(1, "chunk"), counted(0, "chunk"), counted(2000, "chunk")) == ("1 chunk", "0 chunks", "2,000 chunks")


def test_peer_name_cannot_inject_escape_codes():
    assert printable("n1\x1b[2J\r\u202e") == "n1\ufffd[2J\ufffd\ufffd"
    assert printable("größe 2") == "größe 2"


COLUMNS = (Column("name", name=True), Column("note", wide=True), Column("empty"), Column("n", number=True))
ROWS = [["a" * 100, "x", "-", "7"], ["b", "yy", "", "1,234"]]


def test_piped_table_is_plain_text_with_one_line_per_row(capsys: pytest.CaptureFixture[str], monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)
    print_table(COLUMNS, ROWS)
    lines = capsys.readouterr().out.splitlines()
    assert [line.split() for line in lines] == [["name", "note", "n"], ["a" * 100, "x", "7"], ["b", "yy", "1,234"]]
    assert {len(line) for line in lines} == {len(lines[0])}, "numbers end in one column"


@pytest.mark.parametrize("wide", [80, 120])
def test_narrow_terminal_wraps_names_without_truncating(capsys: pytest.CaptureFixture[str], monkeypatch, wide: int):
    monkeypatch.setenv("COLUMNS", str(wide))
    print_table(COLUMNS, ROWS)
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= wide
    assert out.count("a") == 100 + 1, "the name is whole"
    assert ("note" in out) == (wide == 120)


@pytest.mark.parametrize("wide", [30, 50, 80])
def test_names_wrap_after_dot_or_dash(capsys: pytest.CaptureFixture[str], monkeypatch, wide: int):
    names = ["gpu-node-017.rack4.dc2.example.com", "n2"]
    monkeypatch.setenv("COLUMNS", str(wide))
    columns = [Column("name", name=True), Column("state"), *(Column(f"figure {n}", number=True) for n in range(4))]
    print_table(columns, [[name, "alive", "1", "2", "3", "4"] for name in names])
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= wide
    lines = out.split("\n\n")[0].splitlines()
    parts = [line.split()[0] for line in lines[1:-1]]
    assert "".join(parts) == names[0]
    assert all(part[-1] in "-." for part in parts[:-1])


@pytest.mark.parametrize("figures", range(12))
@pytest.mark.parametrize("model", ["meta-llama/Llama-3.3-70B-Instruct", "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"])
def test_80_columns_keep_every_ordinary_column_and_a_model_name_within_two_lines(capsys, monkeypatch, model, figures):
    monkeypatch.setenv("COLUMNS", "80")
    numbers = [f"{n},000,111" for n in range(figures)]
    columns = [Column("node"), Column("model", name=True), *(Column("tokens") for _ in numbers), Column("answer")]
    print_table(columns, [["n1", model, *numbers, "evicted"]])

    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    assert {*numbers, "evicted"} <= set(out.split())
    for section in out.split("\n\n"):
        _, first, *wrapped = section.splitlines()
        assert first.startswith("n1")
        assert len(wrapped) <= 1


def test_table_is_coloured_on_a_tty_and_markup_in_cells_is_not_interpreted(monkeypatch: pytest.MonkeyPatch):
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    terminal = Terminal()
    monkeypatch.setattr("sys.stdout", terminal)
    monkeypatch.setenv("TERM", "xterm-256color")
    for name in ("NO_COLOR", "FORCE_COLOR", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)
    print_table((Column("state"),), [["alive"], ["[bold]"]])
    assert re.search(r"\x1b\[32malive", terminal.getvalue())
    assert "[bold]" in terminal.getvalue()
