"""Chooses the pairs of engines to try. A pair's *writer* prefills, and its *reader* loads. Pure functions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from kvmesh.answers.replicas import Replica
from kvmesh.keys.differences import differences
from kvmesh.keys.prompts import SGLANG_LAYOUT
from kvmesh.settings import parse_url
from kvmesh.transport.errors import SettingsError
from kvmesh.wording import listed


class Pair(NamedTuple):
    """Two engines of one model. `reader` is None if the model has only one."""

    writer: Replica
    reader: Replica | None


def why_unshared(writer: Replica, reader: Replica) -> str:
    """The fields because of which `reader` rightly loads nothing of `writer`; empty if they should share."""
    fields = differences(reader.space, reader.spaces, writer.space, writer.spaces)
    if reader.space.tenant != writer.space.tenant:
        fields.append("tenant differs")

    reshards = reader.terms.reshards and not reader.space.layout.startswith(SGLANG_LAYOUT)
    if reader.shards != writer.shards and not reshards:
        fields.append(f"the tensor-parallel size is {reader.shards}, not {writer.shards}")
    return "; ".join(fields)


def default_pairs(replicas: Sequence[Replica]) -> Iterator[Pair]:
    """For each model, pairs in which each GPU type and TP size writes once and reads once, and a pair across each
    boundary between engines that share nothing."""
    groups_by_model: defaultdict[str, list[list[Replica]]] = defaultdict(list)
    for replica in replicas:
        # Engines that serve equal weights under different names load each other's KV cache, too.
        all_groups = (group for groups in groups_by_model.values() for group in groups)
        sharing = next((group for group in all_groups if not why_unshared(group[0], replica)), None)
        if sharing is None:
            groups_by_model[replica.model].append([replica])
        else:
            sharing.append(replica)

    for groups in groups_by_model.values():
        largest, *others = sorted(groups, key=len, reverse=True)
        if len(largest) == 1 and not others:
            yield Pair(largest[0], None)
        for group in groups:
            yield from _ring(group)
        for group in others:
            yield Pair(largest[0], group[0])


def _ring(group: Sequence[Replica]) -> Iterator[Pair]:
    """Each variant writes for the next one that loads."""
    by_variant: defaultdict[object, list[Replica]] = defaultdict(list)
    for replica in group:
        by_variant[replica.model, replica.gpu, replica.shards].append(replica)
    variants = list(by_variant.values())

    pairs = []
    for index, writers in enumerate(variants):
        following = variants[index + 1 :] + variants[: index + 1]
        candidates = (_best_pair(writers, readers) for readers in following)
        pair = next((pair for pair in candidates if pair and pair.reader and pair.reader.terms.loads), None)
        if pair is not None:
            pairs.append(pair)

    if not pairs and len(group) > 1:
        pairs.append(Pair(group[0], group[1]))  # its trial says that no engine loads
    yield from pairs


def _best_pair(writers: Sequence[Replica], readers: Sequence[Replica]) -> Pair | None:
    """Prefers a reader that loads, a writer that only saves, and a transfer between two nodes."""
    writer = min(writers, key=lambda writer: writer.terms.loads)
    others = [reader for reader in readers if reader is not writer]
    if not others:
        return None
    return Pair(writer, max(others, key=lambda reader: (reader.terms.loads, reader.node != writer.node)))


def named_pair(text: str, replicas: Sequence[Replica], obstacles: Sequence[str] = ()) -> Pair:
    """The pair of ``--pair WRITER,READER``, each a node's name or an engine's URL. Raises `SettingsError`.

    `obstacles`: a sentence for each engine that cannot be tried, for the error message.
    """
    names = [name.strip() for name in text.split(",")]
    if len(names) != 2:
        raise SettingsError(f"--pair {text!r}: use WRITER,READER, each the name of a node or the URL of an engine")

    writers, readers = (_named(name, replicas, obstacles) for name in names)
    candidates = [(writer, reader) for writer in writers for reader in readers if writer is not reader]
    if not candidates:
        raise SettingsError(f"--pair {text!r} names only one engine")
    return Pair(*min(candidates, key=lambda pair: (bool(why_unshared(*pair)), pair[0].model != pair[1].model)))


def _named(name: str, replicas: Sequence[Replica], obstacles: Sequence[str]) -> list[Replica]:
    wanted = parse_url(name, flag="--pair") if "://" in name else name
    found = [replica for replica in replicas if wanted in (replica.node, replica.url)]
    if not found:
        others = f"These can be tried: {listed(list(map(str, replicas)))}" if replicas else "No other node has one"
        causes = [obstacle for obstacle in obstacles if wanted in obstacle.split()]
        raise SettingsError(". ".join([f"--pair: {name!r} has no engine that can be tried", *causes, others]))
    return found
