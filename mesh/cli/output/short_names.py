"""Shortens the names in a table's column for a narrow terminal. Names that differ stay different. Pure functions."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from kvmesh.prompts.common_prefix import common_length

ELLIPSIS: Final = "\N{HORIZONTAL ELLIPSIS}"
SHORT_CELLS: Final = 12
"""A name of up to this length keeps its start."""
DROPPED_CELLS_MIN: Final = 4

_WORD: Final = re.compile(r"[^\s,()]+")
_HOST: Final = re.compile(r"([\w-]+)(?:\.[\w-]+)*\.[a-z]+(:\d+)?")
_POD_WITH_ROLE: Final = re.compile(r"([\w-]+-(controller|router)-[\w-]+)-\2")
_HUB_MODEL: Final = re.compile(r"(?:/?[\w.-]+/)+([\w.-]+)")


def without_qualifiers(texts: Collection[str]) -> dict[str, str]:
    """Each text without the domains of its host names, the roles that its pod names repeat, and the organizations or
    folders of its models."""

    def unqualified(word: str) -> str:
        if host := _HOST.fullmatch(word):
            return host[1] + (host[2] or "")
        if pod := _POD_WITH_ROLE.fullmatch(word):
            return pod[1]
        return model[1] if (model := _HUB_MODEL.fullmatch(word)) else word

    return _replaced(texts, {word: unqualified(word) for word in _words(texts)})


def without_shared_starts(texts: Collection[str]) -> dict[str, str]:
    """Each text without the start that its names share with their like, as the pods of one workload do."""
    alike = defaultdict(list)
    for word in _words(texts):
        alike[re.split(r"[-_]", word)[0]].append(word)

    shorter: dict[str, str] = {}
    for words in alike.values():
        common = words[0][: common_length(words)]
        shared = re.sub(r"[^-_]*$", "", common)  # up to a separator
        if len(words) > 1 and len(shared) >= DROPPED_CELLS_MIN and max(map(len, words)) > SHORT_CELLS:
            shorter |= {word: ELLIPSIS + word[len(shared) :] for word in words}
    return _replaced(texts, shorter)


def cut_middle(text: str, cells: int) -> str:
    """The text without its middle if it is wider than `cells`. Names mostly differ at their end."""
    from rich.cells import cell_len, set_cell_size

    if cell_len(text) <= cells:
        return text

    start = set_cell_size(text, (cells - 1) // 2).rstrip()  # half of a wide letter becomes a space
    end = set_cell_size(text[::-1], cells - 1 - cell_len(start)).rstrip()[::-1]
    return f"{start}{ELLIPSIS}{end}"


def cut_distinctly(names: Collection[str], cells: int) -> dict[str, str]:
    """Each name without its middle, or if that would equal another, the part in which it differs from its like. A name
    stays whole if neither tells it apart."""
    alike = defaultdict(list)
    for name in names:
        alike[cut_middle(name, cells)].append(name)

    shorter = {}
    for cut, group in alike.items():
        start = max(common_length(group) - cells // 2, 0)
        for name in group:
            shorter[name] = cut if len(group) == 1 else cut_end(ELLIPSIS + name[start:] if start else name, cells)

    uses = Counter(shorter.values())
    return {name: short if uses[short] == 1 else name for name, short in shorter.items()}


def cut_end(text: str, cells: int) -> str:
    """The text without its end if it is wider than `cells`."""
    from rich.text import Text

    cut = Text(text)
    cut.truncate(cells, overflow="ellipsis")
    return cut.plain


def _words(texts: Iterable[str]) -> set[str]:
    return {word for text in texts for word in _WORD.findall(text)}


def _replaced(texts: Collection[str], shorter: Mapping[str, str]) -> dict[str, str]:
    """The texts with their shorter words, but for those that would become equal to another."""
    origins = defaultdict(list)
    for word in _words(texts):
        origins[shorter.get(word, word)].append(word)

    unique = {words[0]: short for short, words in origins.items() if len(words) == 1}
    return {text: _WORD.sub(lambda word: unique.get(word[0], word[0]), text) for text in texts}
