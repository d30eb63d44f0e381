"""Parses ``--quota``: the share of each cache tier that a tenant may use when the tier is full. No I/O."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvmesh.base.errors import SettingsError
from kvmesh.keys.descriptions import tag_of

QUOTAS_MAX: Final = 256
_TAG: Final = re.compile(r"tag:([0-9a-f]{16})")


class Quotas(NamedTuple):
    """Each tenant's or salt's share of the cache, from 0 to 1, keyed by the hash of its name (`tag_of`)."""

    shares: Mapping[str, float]
    other_share: float
    """The share of each tenant or salt that is not in `shares`."""
    names: Mapping[str, str]
    """Name hash -> tenant name, for display. Salts are secret, so they have no entry."""

    def __str__(self) -> str:
        named = (f"{self.names.get(tag) or 'tag:' + tag} {100 * share:g}%" for tag, share in self.shares.items())
        return ", ".join([*named, f"each other {100 * self.other_share:g}%"])


def parse_quotas(texts: Sequence[str], *, by_salt: bool = False) -> Quotas | None:
    """Parse values such as ``acme=10%``, ``tag:0123456789abcdef=10%`` and ``10%``; None if there are none. Raises
    `SettingsError`, which never quotes a salt."""
    texts = [quota for text in texts for quota in _split(text)]
    if len(texts) > QUOTAS_MAX:
        raise SettingsError(
            f"--quota is given {len(texts)} times: name at most {QUOTAS_MAX}, and give others a default"
        )

    shares: dict[str | None, float] = {}
    names: dict[str, str] = {}
    for number, text in enumerate(texts, 1):
        where = f"--quota number {number}" if by_salt else f"--quota {text!r}"
        name, share = _parse_quota(text, where)
        given_tag = _TAG.fullmatch(name)
        tag = given_tag[1] if given_tag else (tag_of(name) or None)
        if tag in shares:
            owner = "this name has" if name else "other tenants have"
            raise SettingsError(f"{where}: {owner} a quota already")

        shares[tag] = share
        if tag and not (by_salt or given_tag):
            names[tag] = name

    return _with_default(shares, names) if shares else None


def _with_default(shares: Mapping[str | None, float], names: Mapping[str, str]) -> Quotas:
    """Build `Quotas`. ``shares[None]`` is the share of each unlisted tenant; it defaults to the unallocated rest."""
    named = {tag: share for tag, share in shares.items() if tag is not None}
    total = round(sum(named.values()), 9)
    if total > 1:
        raise SettingsError(f"--quota: the named shares add up to {100 * total:g}%; use at most 100% in all")
    return Quotas(named, shares.get(None, 1 - total), names)


def _split(text: str) -> list[str]:
    """The quotas in one value. A comma separates two only after ``%``, since a salt may contain commas."""
    trimmed = re.sub(r"(?<=%)[\s,]+$", "", text)
    return re.split(r"(?<=%)\s*,\s*", trimmed)


def _parse_quota(text: str, where: str) -> tuple[str, float]:
    """Parse one quota into (name, share); the name is empty for the default. `where`: the prefix of error messages."""
    name, has_name, percent = map(str.strip, text.rpartition("="))
    if re.search(r"=\s*[\d.]+\s*%", name):
        raise SettingsError(f"{where}: put a comma between two quotas, as in chat=90%,batch=10%")
    if not re.fullmatch(r"\s*\d+(\.\d+)?\s*%\s*", percent) or (has_name and not name) or not text.isprintable():
        raise SettingsError(f"{where}: write NAME=PERCENT%, such as acme=10%, or 10% alone for each other tenant")

    share = float(percent.strip().removesuffix("%")) / 100
    if share > 1:
        raise SettingsError(f"{where}: use at most 100%")
    return name, share
