"""Names each LoRA adapter by the weights that the workers have for it (`worker.adapters`).

vLLM computes with whatever it has last loaded under an adapter's id, and its prefix cache knows an adapter by name and
path. Both can outlive the files. So:

- The workers report each load. If an id gets other weights, its open requests bypass the mesh.
- The first weights under a name and path keep vLLM's block hashes. Requests with later ones get a salt, so that they
  cannot continue from older blocks.
- An adapter whose files differ from the loaded ones is not shared: vLLM may load it again in any step.

Runs in the scheduler's thread, except for `fingerprint` and `loaded_fingerprint`.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from kvmesh.base.bounded import BoundedDict
from kvmesh.base.errors import UnsupportedModelError
from kvmesh.base.file_status import exists
from kvmesh.engines.notices import Notices
from kvmesh.engines.vllm import internals
from kvmesh.engines.vllm.messages import UNKNOWN_ADAPTER, AdapterLoads
from kvmesh.engines.weights import adapter_fingerprint, files_version, local_model_path

ADAPTERS_MAX: Final = 65_536
"""Beyond this many adapters, the least recently used are forgotten. Requests with new ones then get a salt."""
_ANY_PATH: Final = ""


@dataclass(slots=True, eq=False)
class _Weights:
    """What the workers have under one id, from a load to the next that changes it."""

    salt: str = field(default_factory=lambda: secrets.token_hex(16))
    fingerprints: list[str] = field(default_factory=list)
    """The first entry counts. It is from a worker, or from a lookup that has preceded the load. A list, because both
    threads may append."""
    files: tuple[Any, str] = (None, "")
    """The path and `files_version` that a lookup has last seen, and the fingerprint of those files."""


class LoadedAdapters:
    """The LoRA adapters of one engine. An `adapter` is vLLM's `LoRARequest`."""

    def __init__(self, notices: Notices) -> None:
        self._notices = notices
        self._by_id = BoundedDict[int, _Weights](ADAPTERS_MAX)
        self._first = BoundedDict[tuple[str, str], _Weights | None](ADAPTERS_MAX)
        """By name and path: the weights whose blocks have vLLM's own hashes. None: these may be any."""

    def separate(self, request: Any) -> None:
        """Keep a new request with an adapter from the blocks of other weights. Call this before vLLM looks it up."""
        adapter = request.lora_request
        weights = self._weights(adapter.lora_int_id)
        self._is_first(adapter.lora_name, _ANY_PATH, weights)
        if not self._is_first(adapter.lora_name, adapter.lora_path, weights):
            internals.salt_block_hashes(request, weights.salt)

    def was_updated(self, adapter: Any) -> bool:
        """Whether earlier requests have had other weights under this adapter's name."""
        return not self._is_first(adapter.lora_name, _ANY_PATH, self._weights(adapter.lora_int_id))

    def note_loads(self, loads: AdapterLoads) -> set[int]:
        """Note what the workers have loaded. Returns the ids whose weights have changed: these are unknown until the
        next call. For a step's report may arrive after the news of a later load."""
        by_id = defaultdict(list)
        for number, fingerprint in sorted(loads):
            by_id[number].append(fingerprint)

        changed = set()
        for number, fingerprints in by_id.items():
            loaded = fingerprints[0] if len(fingerprints) == 1 else " ".join([UNKNOWN_ADAPTER, *fingerprints])
            if _settle(self._weights(number), loaded) != loaded:
                self._by_id.put(number, _Weights())
                changed.add(number)
        return changed

    def note_present(self, present: AdapterLoads | None) -> set[int]:
        """Note what the workers have now; None if they cannot tell. Returns the ids whose weights have changed."""
        if present is None:
            present = {(number, f"{UNKNOWN_ADAPTER} {secrets.token_hex(16)}") for number in self._by_id}

        changed = self.note_loads(present)
        self.note_loads(present)  # gives the changed ids, which are unknown now, their new fingerprints
        return changed

    def loaded_fingerprint(self, adapter: Any) -> str:
        """The last known fingerprint of an adapter, without a look at its files; empty if there is none."""
        weights = self._by_id.get(adapter.lora_int_id)
        fingerprint = weights.fingerprints[0] if weights is not None and weights.fingerprints else ""
        return "" if fingerprint.startswith(UNKNOWN_ADAPTER) else fingerprint

    def fingerprint(self, adapter: Any) -> str:
        """The adapter's part of a revision. May be slow. Raises `UnsupportedModelError` if its weights are uncertain,
        and `OSError` or `ValueError` if its files cannot be read."""
        fingerprint = self._fingerprint(adapter)
        self._notices.end(_topic(adapter))
        return fingerprint

    def _fingerprint(self, adapter: Any) -> str:
        weights = self._by_id.get(adapter.lora_int_id) or _Weights()
        path = Path(adapter.lora_path).expanduser()
        is_local = exists(path)

        if weights.fingerprints and weights.fingerprints[0].startswith(UNKNOWN_ADAPTER):
            raise self._refusal(adapter, "kvmesh cannot trace its weights to files", "load it from a folder")
        if weights.fingerprints and not is_local:  # the files are the Hub's, or were deleted after the load
            return weights.fingerprints[0]

        version = adapter.lora_path, files_version(path) if is_local else ()
        known_version, fingerprint = weights.files
        if known_version != version:
            fingerprint = adapter_fingerprint(local_model_path(str(path)))
            weights.files = version, fingerprint

        if _settle(weights, fingerprint) != fingerprint:
            raise self._refusal(adapter, "its files differ from the weights that vLLM has loaded", "load it again")
        return fingerprint

    def _refusal(self, adapter: Any, reason: str, remedy: str) -> UnsupportedModelError:
        message = f"kvmesh does not share the KV cache of the LoRA adapter {adapter.lora_name!r:.80}, since {reason}"
        self._notices.warn(message, remedy, topic=_topic(adapter))
        return UnsupportedModelError(message)

    def _weights(self, number: int) -> _Weights:
        weights = self._by_id.get(number) or _Weights()
        self._by_id.put(number, weights)
        return weights

    def _is_first(self, name: str, path: str, weights: _Weights) -> bool:
        may_be_forgotten = len(self._first) >= ADAPTERS_MAX
        first = self._first.get((name, path), None if may_be_forgotten else weights)
        self._first.put((name, path), first)
        return first is weights


def _topic(adapter: Any) -> str:
    return f"adapter {adapter.lora_name}"


def _settle(weights: _Weights, fingerprint: str) -> str:
    """Give `weights` this fingerprint unless they have one. Returns theirs."""
    if not weights.fingerprints:
        weights.fingerprints.append(fingerprint)
    return weights.fingerprints[0]
