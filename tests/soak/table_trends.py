"""The sizes of the nodes' tables at the end of each quarter of a soak, which show what grows if their memory does."""

import json
import os
from collections import Counter

from tests.soak.small_tables import CENSUS_SIGNAL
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
        """The tables of each node that have grown most."""
        lines = [f"{'objects by quarter':<62}{1:>9}{2:>9}{3:>9}{4:>9}"]
        for name, quarters in self._quarters.items():
            for table, growth in (quarters[3] - quarters[1]).most_common(TABLES_SHOWN_MAX):
                if growth >= GROWTH_SHOWN_MIN:
                    lines.append(f"{f'{name}: {table}':<62}{''.join(f'{sizes[table]:9}' for sizes in quarters)}")
        return "\n".join(lines)
