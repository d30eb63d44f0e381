"""The sizes of the nodes' tables at the end of each quarter of a soak, which show what grows if their memory does."""

import json
import os
from collections import Counter

from tests.soak.small_tables import CENSUS_SIGNAL, HEAP_ROWS
from tests.support.waiting import wait_until

CENSUS_TIMEOUT_S = 120
GROWTH_SHOWN_MIN = 200
"""In objects, from the second quarter to the last."""
TABLES_SHOWN_MAX = 6
"""For each node."""


class TableTrends:
    """`pids`: the nodes that last for the whole run, by name. They write their census to `folder`."""

    def __init__(self, folder, pids):
        self._folder = folder
        self._pids = pids
        self._quarters = {name: [] for name in pids}

    def end_quarter(self):
        for name, pid in self._pids.items():
            path = self._folder / f"{pid}.json"
            path.unlink(missing_ok=True)
            os.kill(pid, CENSUS_SIGNAL)
            wait_until(path.exists, CENSUS_TIMEOUT_S, f"{name} has counted its tables")
            sizes = Counter(json.loads(path.read_text()))
            assert "ChunkIndex.buckets" in sizes, f"the census misses the tables of {name}"
            self._quarters[name].append(sizes)

    def table(self):
        """The heap of each node, and its tables that have grown most."""
        lines = [f"{'objects by quarter':<62}{1:>9}{2:>9}{3:>9}{4:>9}"]
        for name, quarters in self._quarters.items():
            growths = (quarters[3] - quarters[1]).most_common()
            grown = [table for table, growth in growths if growth >= GROWTH_SHOWN_MIN and table not in HEAP_ROWS]
            for table in (*HEAP_ROWS, *grown[:TABLES_SHOWN_MAX]):
                cells = "".join(f"{sizes[table]:9}" for sizes in quarters)
                lines.append(f"{f'{name}: {table}':<62}{cells}")
        return "\n".join(lines)
