"""The names that people have given to prompts and documents, shown to those who look at the mesh.

All chunks of a document have its label, and so has what follows them, such as a question about it. What several
documents begin with has no label, unless it was labelled itself. Peers are told them only with the answers to
queries. A purge does not use these names: see `kvmesh.store.label_table`. Runs on the agent's loop.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvmesh.store.store import Store

LABELLED_CHUNKS_MAX: Final = 65_536
"""Those that were labelled last."""


class Labels:
    """The labels of one node's chunks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._labels: OrderedDict[bytes, tuple[str, bool]] = OrderedDict()
        """By key; and whether the labelled document ends with this chunk."""

    def tell(self, chain: Sequence[bytes], label: str) -> None:
        """Give a label to a document, in place of the one that it has."""
        if not chain:
            return
        before, _ = self._labels.pop(chain[-1], ("", True))
        for key in chain[:-1]:
            known, is_end = self._labels.pop(key, (label, False))
            is_ours = known in (label, before) and bool(known)
            self._labels[key] = (known, True) if is_end else (label if is_ours else "", False)
        self._labels[chain[-1]] = label, True
        while len(self._labels) > LABELLED_CHUNKS_MAX:
            self._labels.popitem(last=False)

    def summary(self) -> list[dict[str, Any]]:
        """For each label, how many chunks have it, and how many of them are in this node's memory."""
        held = Counter(label for key, (label, _) in self._labels.items() if self._store.get(key) is not None)
        chunks = Counter(label for label, _ in self._labels.values() if label)
        return [{"label": label, "chunks": count, "held": held[label]} for label, count in chunks.most_common()]

    def by_label(self, keys: Iterable[bytes] | None = None) -> dict[str, list[bytes]]:
        """The labelled ones of `keys`, by default all."""
        found: dict[str, list[bytes]] = {}
        for key in self._labels if keys is None else filter(self._labels.__contains__, keys):
            found.setdefault(self._labels[key][0], []).append(bytes(key))
        found.pop("", None)
        return found

    def forget(self, label: str | None) -> None:
        """Do not show this label any more; None: any."""
        for key in [key for key, (one, _) in self._labels.items() if label is None or one == label]:
            del self._labels[key]

    def of_prompt(self, chain: Sequence[bytes]) -> str:
        """The label of the longest labelled front of a prompt, wherever its chunks are; empty if there is none."""
        return next((self._labels[key][0] for key in reversed(chain) if key in self._labels), "")

    def of(self, keys: Sequence[bytes]) -> list[str]:
        """For each of `keys`, the label of a prompt that ends with that chunk; empty if it has none. Chunks that stand
        before several of them are looked at once."""
        found: dict[bytes, str] = {}
        for key in keys:
            line: list[bytes] = []
            while key not in found and key not in self._labels and (chunk := self._store.get(key)) is not None:
                found[key] = ""  # keys that a client has chosen may follow each other in a ring
                line.append(key)
                key = chunk.parent
            label, _ = self._labels.get(key, (found.get(key, ""), False))
            found.update(dict.fromkeys(line, label))
        return [self._labels[key][0] if key in self._labels else found.get(key, "") for key in keys]
