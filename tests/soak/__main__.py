"""Run real agents under random load and faults. Exits with 1 if any check fails."""

from __future__ import annotations

import argparse
import secrets
import sys
import tempfile
from pathlib import Path

from tests.soak.churn import churn
from tests.soak.flips import flip_bits
from tests.soak.run import format_counts, soak
from tests.support import leaks


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, help="default: 10, or 60 with --churn")
    parser.add_argument("--seed", type=int, help="the random seed (default: a new one, which is printed)")
    parser.add_argument("--nodes", type=int, default=5, help="the number of agents (default: 5)")
    parser.add_argument("--clients", type=int, default=6, help="the number of client threads (default: 6)")
    parser.add_argument("--encrypted", action="store_true", help="encrypt traffic with a cluster key")
    parser.add_argument("--folder", type=Path, help="keep the logs of all processes here (default: discard them)")
    parser.add_argument("--flips", type=int, help="run the bit-flip test instead, with this many flips")
    parser.add_argument("--churn", action="store_true", help="check instead that a cluster under churn does not age")
    options = parser.parse_args()
    options.minutes = options.minutes or (60.0 if options.churn else 10.0)

    seed = secrets.randbits(32) if options.seed is None else options.seed
    if options.flips is None and not options.churn:
        print(
            f"soak: {options.minutes:g} min, {options.nodes} nodes, {options.clients} clients, seed {seed}", flush=True
        )

    leaks.warm_up()
    with tempfile.TemporaryDirectory(prefix="kvmesh-soak-") as temporary:
        folder = options.folder or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        if options.flips is not None:
            return _flips(folder, options.flips, seed)
        if options.churn:
            return _churn(folder, options.minutes, seed)

        outcome = soak(
            folder,
            60 * options.minutes,
            seed,
            nodes=options.nodes,
            clients=options.clients,
            is_encrypted=options.encrypted,
            report=_print_progress,
        )

    print(outcome)
    flag = " --encrypted" if options.encrypted else ""
    print(f"again: python -m tests.soak --minutes {options.minutes:g} --seed {seed} --nodes {options.nodes}{flag}")
    return 1 if outcome.findings else 0


def _flips(folder: Path, flips: int, seed: int) -> int:
    print(f"{flips} flipped bits, seed {seed}", flush=True)
    counts, findings = flip_bits(folder, flips, seed, report=_print_progress)
    print(
        "\n".join([format_counts(counts), *(f"FOUND {finding}" for finding in findings), f"{len(findings)} findings"])
    )
    return 1 if findings else 0


def _churn(folder: Path, minutes: float, seed: int) -> int:
    print(f"churn: {minutes:g} min, seed {seed}", flush=True)
    trends, findings = churn(folder, 60 * minutes, seed, report=_print_progress)
    findings += trends.missed_goals()

    print("\n".join([trends.table(), *(f"FOUND {finding}" for finding in findings), f"{len(findings)} findings"]))
    return 1 if findings else 0


def _print_progress(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    sys.exit(main())
