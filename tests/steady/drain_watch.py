"""Compares a drain's report with the chunks that the cluster really has before and after it."""

import contextlib
import time

from tests.steady.traffic import require


class DrainWatch:
    """One drain of `host`. `last_turns`: the last turn that has used each chunk.

    Requests run meanwhile. What changes during one may be its work or the drain's, so the report may count it or not.
    The same holds for tails that expire.
    """

    def __init__(self, cluster, host, last_turns):
        self._cluster = cluster
        self._host = host
        self._last_turns = last_turns

        self._own = cluster.keys(only=host)
        self._before = self._on_peers()
        self._after = None
        self._gone = set()
        self._unsure = set()
        self._seen = self._before
        self._expiries = cluster.expiries()

    @contextlib.contextmanager
    def turn(self):
        self._look()
        before = self._seen
        yield
        self._seen = self._on_peers()
        self._unsure |= before ^ self._seen
        self._expiries += self._cluster.expiries()

    def end(self):
        self._look()
        self._after = self._seen
        self._unsure |= {key for key, expires_s in self._expiries if expires_s <= time.monotonic()}

    def check(self, report):
        lost = self._own - self._after
        _require_between(report, "lost", lost - self._unsure, lost | (self._own & self._unsure))

        displaced = self._gone - self._own - self._unsure
        _require_between(report, "displaced", displaced, displaced | (self._unsure - self._own))

        brought = self._turns_of((self._after - self._before) & self._own)
        hotter = sum(victim > chunk for victim, chunk in zip(self._turns_of(displaced), brought, strict=False))
        require(not hotter, f"hotter victims: {hotter} chunks were used after those that took their place")

    def _look(self):
        if self._after is None:
            present = self._on_peers()
            self._gone |= self._seen - present
            self._seen = present

    def _on_peers(self):
        return self._cluster.keys(without=self._host)

    def _turns_of(self, keys):
        return sorted((self._last_turns[key] for key in keys & self._last_turns.keys()), reverse=True)


def _require_between(report, field, certain, possible):
    count = report[field]["chunks"]
    is_true = len(certain) <= count <= len(possible)
    require(is_true, f"false report: {count} chunks {field}, and in truth {len(certain)} to {len(possible)}")
