"""Generates the tables of ``kvmesh replay`` results in benchmarks/replays.md. That page says how to get the traces.

    python -m benchmarks.replay_tables --chat TRACE --coding TRACE --write benchmarks/replays.md
    python -m benchmarks.replay_tables --chat TRACE --only disks

A replay simulates a cluster in virtual time with a fixed seed, so the machine's speed and load do not affect it.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.replay_tables.page import markdown, replace_table
from benchmarks.replay_tables.replays import Replays
from benchmarks.replay_tables.tables import PUBLISHED, TABLES

REPOSITORY: Final = Path(__file__).parents[2]
PRODUCT_FOLDERS: Final = ("mesh", "transport", "discovery")
DIRTY: Final = "-dirty"


def product_commit(repository: Path = REPOSITORY) -> str:
    """The hash of the last commit to `PRODUCT_FOLDERS`, with the suffix `DIRTY` if they have uncommitted changes."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments, "--", *PRODUCT_FOLDERS], cwd=repository, text=True).strip()

    commit = git("log", "-1", "--abbrev=8", "--format=%h")
    return commit + DIRTY if git("status", "--porcelain") else commit


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--chat", type=Path, metavar="TRACE", help="Mooncake's conversation_trace.jsonl")
    parser.add_argument("--coding", type=Path, metavar="TRACE", help="the output of benchmarks.support.agent_trace")
    parser.add_argument("--only", action="append", choices=TABLES, help="repeatable; default: the published tables")
    parser.add_argument("--write", type=Path, metavar="PAGE", help="also put the tables into this page")
    parser.add_argument("--results", type=Path, metavar="DIR", help="save replays here, and reuse those of this commit")
    return parser


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the selected tables. With ``--write``, also put each into that Markdown file as soon as it is complete."""
    parser = _parser()
    flags = parser.parse_args(arguments)
    names = flags.only or PUBLISHED

    # The replays take minutes, so first check that the trace files exist, and that the Markdown file has each table's
    # begin and end markers.
    traces = {trace: getattr(flags, trace) for name in names for trace in TABLES[name].traces}
    for trace, path in traces.items():
        if path is None or not path.is_file():
            parser.error(f"--{trace} must name a trace file")
    if flags.write:
        if not flags.write.is_file():
            parser.error("--write must name an existing page, such as benchmarks/replays.md")
        for name in names:
            replace_table(flags.write.read_text(), name, "")

    commit = product_commit()
    if flags.results and commit.endswith(DIRTY):
        parser.error("--results saves replays by commit: commit your changes to kvmesh first")

    with tempfile.TemporaryDirectory() as scratch:
        replays = Replays(traces, Path(flags.results or scratch) / commit)
        for name in names:
            table = markdown(TABLES[name].rows(replays), commit)
            print(table, end="\n\n", flush=True)

            if flags.write:
                flags.write.write_text(replace_table(flags.write.read_text(), name, table))


if __name__ == "__main__":
    main()
