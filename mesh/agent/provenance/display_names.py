"""The display names of prompts and documents, as the CLI and the web UI show them.

All chunks of a document have its label, and so do the chunks after them, such as a question about it. A prefix that
several documents share has no label, unless it was labelled itself. Peers learn these names only from responses to
queries. A purge does not use them: see `kvmesh.agent.store.label_table`. Runs on the agent's event loop.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

from kvmesh.agent.store.store import Store
from kvmesh.protocol.responses.cache_map import LabelRow

LABELLED_CHUNKS_MAX: Final = 65_536
"""Only the most recently labelled chunks are remembered."""
LISTED_MAX: Final = 1000


class DisplayNames:
    """The labels of one node's chunks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._labels: OrderedDict[bytes, tuple[str, bool]] = OrderedDict()
        """By chunk key: the label, and whether the labelled document ends with this chunk."""
        self._changed: dict[bytes, None] = {}

    def __len__(self) -> int:
        return len(self._labels)

    def tell(self, chain: Sequence[bytes], label: str) -> None:
        """Set or replace the label of a document."""
        if not chain:
            return

        before = list(map(self._labels.get, chain))
        replaced, _ = self._labels.pop(chain[-1], ("", True))
        for key in chain[:-1]:
            known, is_end = self._labels.pop(key, (label, False))
            if is_end:
                self._labels[key] = known, True
            elif known and known in (label, replaced):
                self._labels[key] = label, False
            else:  # several documents share this chunk
                self._labels[key] = "", False
        self._labels[chain[-1]] = label, True
        self._changed.update((key, None) for key, old in zip(chain, before, strict=True) if self._labels[key] != old)

        while len(self._labels) > LABELLED_CHUNKS_MAX:
            oldest, _ = self._labels.popitem(last=False)
            self._changed.pop(oldest, None)

    def take_changes(self) -> dict[str, list[bytes]]:
        """The chunks that have got a name since the last call, by label."""
        changed, self._changed = self._changed, {}
        return self.by_label(changed)

    def summary(self) -> list[LabelRow]:
        """One row for each of the most common labels: its chunk count, and how many of those are in local memory."""
        held = Counter(label for key, (label, _) in self._labels.items() if self._store.get(key) is not None)
        chunks = Counter(label for label, _ in self._labels.values() if label)
        return [
            {"label": label, "chunks": count, "held": held[label]} for label, count in chunks.most_common(LISTED_MAX)
        ]

    def by_label(self, keys: Iterable[bytes] | None = None) -> dict[str, list[bytes]]:
        """The labelled chunks among `keys` (by default all), grouped by label."""
        labelled = self._labels if keys is None else filter(self._labels.__contains__, keys)
        groups: dict[str, list[bytes]] = {}
        for key in labelled:
            label, _ = self._labels[key]
            groups.setdefault(label, []).append(bytes(key))

        groups.pop("", None)
        return groups

    def recent(self) -> set[str]:
        """The most recently set labels, at most `LISTED_MAX`."""
        return set(islice(dict.fromkeys(label for label, _ in reversed(self._labels.values())), LISTED_MAX))

    def forget(self, is_purged: Callable[[bytes, str], bool]) -> bool:
        """Stop showing a chunk's label if `is_purged(key, label)`. Returns whether there was any."""
        purged = [key for key, (label, _) in self._labels.items() if is_purged(key, label)]
        for key in purged:
            del self._labels[key]
        return bool(purged)

    def of_prompt(self, chain: Sequence[bytes]) -> str:
        """The label of a prompt's longest labelled prefix, wherever its chunks are stored; empty if none."""
        return next((self._labels[key][0] for key in reversed(chain) if key in self._labels), "")

    def of(self, keys: Sequence[bytes]) -> list[str]:
        """For each of `keys`, the label of a prompt that ends with that chunk; empty if it has none. A prefix that
        several keys share is walked only once."""
        inherited: dict[bytes, str] = {}
        for key in keys:
            walked: list[bytes] = []
            while key not in inherited and key not in self._labels:
                chunk = self._store.get(key)
                if chunk is None:
                    break
                inherited[key] = ""  # guards against a cycle, which client-chosen keys may form
                walked.append(key)
                key = chunk.parent

            label, _ = self._labels.get(key, (inherited.get(key, ""), False))
            inherited.update(dict.fromkeys(walked, label))

        return [self._labels[key][0] if key in self._labels else inherited.get(key, "") for key in keys]
