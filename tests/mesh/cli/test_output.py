"""Formatting of sizes, durations and tables in the CLI's output."""

import io
import re

import pytest
from rich.cells import cell_len

from kvmesh.cli.output.printing import (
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


def printed(capsys, monkeypatch, wide, columns, rows):
    monkeypatch.setenv("COLUMNS", str(wide))
    print_table(columns, rows)
    lines = capsys.readouterr().out.splitlines()
    assert max(map(cell_len, lines)) <= wide
    return lines


@pytest.mark.parametrize("wide", [80, 120])
def test_wide_column_goes_before_a_name_is_cut(capsys, monkeypatch, wide):
    head, first, _ = printed(capsys, monkeypatch, wide, COLUMNS, ROWS)
    assert ("note" in head, "a" * 100 in first) == (wide == 120, wide == 120)


@pytest.mark.parametrize(
    ("wide", "shown"),
    [
        (40, ["ip-10-0-21-147.ec2.internal", "ip-10-0-30-210.ec2.internal"]),
        (30, ["ip-10-0-21-147", "ip-10-0-30-210"]),
        (14, ["…21-147", "…30-210"]),
    ],
)
def test_names_lose_what_they_share_before_a_column_goes(capsys, monkeypatch, wide, shown):
    rows = [["ip-10-0-21-147.ec2.internal", "alive"], ["ip-10-0-30-210.ec2.internal", "alive"]]
    lines = printed(capsys, monkeypatch, wide, [Column("name", name=True), Column("state", wide=True)], rows)
    assert [line.split() for line in lines[1:]] == [[name, "alive"] for name in shown]


@pytest.mark.parametrize(
    "names",
    [
        ["gpu1.rack1.example.com", "gpu1.rack2.example.com", "gpu1"],
        ["meta-llama/Llama-3.3-70B-Instruct", "unsloth/Llama-3.3-70B-Instruct"],
        ["first-long-start-1-and-a-long-end", "first-long-start-2-and-a-long-end", "first"],
        ["名前" * 20 + "一", "名前" * 20 + "二"],
    ],
)
@pytest.mark.parametrize("wide", [40, 50, 80])
def test_different_names_stay_different(capsys, monkeypatch, names, wide):
    columns = [Column("name", name=True), Column("n"), Column("figure")]
    lines = printed(capsys, monkeypatch, wide, columns, [[name, "1", "1" * 20] for name in names])
    assert len({line.split()[0] for line in lines[1 : 1 + len(names)]}) == len(names)


def test_cut_reason_is_repeated_in_full_and_prose_wraps(capsys, monkeypatch):
    reason = "other_namespace:3 (dtype is bfloat16 there)"
    columns = [Column("n"), Column("why", listing=True, repeats_cut=True)]
    _, row, *rest = printed(capsys, monkeypatch, 30, columns, [["1", reason]])
    assert (row, " ".join(rest).split()) == ("1  other_namespace:3 (dtype i…", f"in full: {reason}".split())

    _, *lines = printed(capsys, monkeypatch, 30, [Column("n"), Column("why", prose=True)], [["1", reason]])
    assert " ".join(lines).split() == f"1 {reason}".split()


@pytest.mark.parametrize("figures", range(12))
@pytest.mark.parametrize("model", ["meta-llama/Llama-3.3-70B-Instruct", "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"])
def test_80_columns_keep_every_ordinary_column_and_a_row_on_one_line(capsys, monkeypatch, model, figures):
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
        assert not wrapped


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
