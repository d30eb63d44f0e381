"""Parses ``--quota``: the share of each cache tier that a tenant may use when room is needed. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvmesh.keys.descriptions import tag_of
from kvmesh.transport.errors import SettingsError

QUOTAS_MAX: Final = 256
_TAG: Final = re.compile(r"tag:([0-9a-f]{16})")


class Quotas(NamedTuple):
    """Shares from 0 to 1, by the tag of a tenant or a salt (`tag_of`)."""

    shares: Mapping[str, float]
    other_share: float
    """Of each one that is not in `shares`."""
    names: Mapping[str, str]
    """By tag: the names that may be shown. Salts are secrets, and have none."""

    def __str__(self) -> str:
        named = (f"{self.names.get(tag) or 'tag:' + tag} {100 * share:g}%" for tag, share in self.shares.items())
        return ", ".join([*named, f"each other {100 * self.other_share:g}%"])


def parse_quotas(texts: Sequence[str], *, by_salt: bool = False) -> Quotas | None:
    """From values such as ``acme=10%``, ``tag:0123456789abcdef=10%`` and ``10%``; None without any. Raises
    `SettingsError`, which never quotes a salt. A comma separates two only after ``%``, since a salt may have commas."""
    texts = [one for text in texts for one in re.split(r"(?<=%)\s*,\s*", re.sub(r"(?<=%)[\s,]+$", "", text))]
    if len(texts) > QUOTAS_MAX:
        raise SettingsError(
            f"--quota is given {len(texts)} times: name at most {QUOTAS_MAX}, and give others a default"
        )
    shares: dict[str | None, float] = {}
    names: dict[str, str] = {}
    for number, text in enumerate(texts, 1):
        where = f"--quota number {number}" if by_salt else f"--quota {text!r}"
        name, has_name, percent = map(str.strip, text.rpartition("="))
        if re.search(r"=\s*[\d.]+\s*%", name):
            raise SettingsError(f"{where}: put a comma between two quotas, as in chat=90%,batch=10%")
        if not re.fullmatch(r"\s*\d+(\.\d+)?\s*%\s*", percent) or (has_name and not name) or not text.isprintable():
            raise SettingsError(f"{where}: write NAME=PERCENT%, such as acme=10%, or 10% alone for each other tenant")
        if (share := float(percent.strip().removesuffix("%")) / 100) > 1:
            raise SettingsError(f"{where}: use at most 100%")
        given_tag = _TAG.fullmatch(name)
        tag = given_tag[1] if given_tag else tag_of(name) or None
        if tag in shares:
            raise SettingsError(f"{where}: {'this name has' if name else 'other tenants have'} a quota already")
        shares[tag] = share
        if tag and not (by_salt or given_tag):
            names[tag] = name
    named = {tag: share for tag, share in shares.items() if tag is not None}
    if (total := round(sum(named.values()), 9)) > 1:
        raise SettingsError(f"--quota: the named shares add up to {100 * total:g}%; use at most 100% in all")
    return Quotas(named, shares.get(None, 1 - total), names) if shares else None
