"""Chooses the pairs of engines to try. A pair's *writer* prefills, and its *reader* loads. Pure functions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import NamedTuple

from kvmesh.base.errors import SettingsError
from kvmesh.base.wording import listed
from kvmesh.config.settings import parse_url
from kvmesh.keys.differences import differences, shard_differences
from kvmesh.tools.answers.replicas import Replica


class Pair(NamedTuple):
    """Two engines of one model. `reader` is None if the model has only one."""

    writer: Replica
    reader: Replica | None


def why_unshared(writer: Replica, reader: Replica) -> str:
    """The fields because of which `reader` rightly loads nothing of `writer`; empty if they should share."""
    fields = differences(reader.space, reader.spaces, writer.space, writer.spaces)
    if reader.space.tenant != writer.space.tenant:
        fields.append("tenant differs")

    fields += shard_differences(reader.spaces, writer.spaces, reshards=reader.terms.reshards)
    return "; ".join(fields)


def default_pairs(replicas: Sequence[Replica]) -> Iterator[Pair]:
    """Pairs in which every engine that loads reads, and every engine that saves writes, as far as it has a partner.
    For each model there is also a pair across each boundary between engines that share nothing."""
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


def not_reading(replicas: Sequence[Replica], pairs: Sequence[Pair]) -> list[str]:
    """A sentence for each engine that is the reader of no trial among the `default_pairs`, nor its model's only one."""
    readers = {reader for writer, reader in pairs if reader is not None and not why_unshared(writer, reader)}
    alone = {writer for writer, reader in pairs if reader is None}
    return [
        f"{replica} reads nothing: {'no other engine saves for it' if replica.terms.loads else 'it only saves'}"
        for replica in replicas
        if replica not in readers and replica not in alone
    ]


def _ring(group: Sequence[Replica]) -> Iterator[Pair]:
    """Each engine reads from the nearest writer before it. A writer that this leaves out writes for the next reader."""
    ring = _interleaved(group)

    def following(index: int) -> list[Replica]:
        return ring[index + 1 :] + ring[:index]

    def can_try(writer: Replica, reader: Replica) -> bool:
        return writer.terms.saves and reader.terms.loads and not why_unshared(writer, reader)

    pairs: list[Pair] = []
    for index, reader in enumerate(ring):
        pairs += islice((Pair(writer, reader) for writer in reversed(following(index)) if can_try(writer, reader)), 1)

    writers = {pair.writer for pair in pairs}
    for index, writer in enumerate(ring):
        if writer not in writers:
            pairs += islice((Pair(writer, reader) for reader in following(index) if can_try(writer, reader)), 1)
    yield from pairs


def _interleaved(group: Sequence[Replica]) -> list[Replica]:
    """An order in which neighbours are on different nodes, and of different kinds, wherever that is simple."""
    by_node = _in_turns(group, lambda replica: replica.node)
    return _in_turns(by_node, lambda replica: (replica.model, replica.gpu, replica.shards))


def _in_turns(replicas: Sequence[Replica], class_of: Callable[[Replica], object]) -> list[Replica]:
    """The first replica of each class, then the second of each, and so on."""
    classes: defaultdict[object, list[Replica]] = defaultdict(list)
    for replica in replicas:
        classes[class_of(replica)].append(replica)
    return [replica for turn in zip_longest(*classes.values()) for replica in turn if replica is not None]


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
