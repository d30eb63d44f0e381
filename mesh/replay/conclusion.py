"""Says in one sentence what the rows of a comparison show. Pure functions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

GPU_CACHES: Final = "gpu_caches"
OFFLOADING: Final = "offloading"
KVMESH: Final = "kvmesh"
"""The names of the rows."""

PREFILL_CHANGE_MIN: Final = 0.05
TTFT_CHANGE_MIN: Final = 0.1
"""A smaller change counts as none. Real runs of one trace differ by about a tenth in their mean TTFT. A conclusion
gives no figure for the TTFT, since the simulation does not predict it well enough: see benchmarks/replays.md."""

Row = Mapping[str, Any]
"""See `comparison.summary`."""


class Conclusion(NamedTuple):
    """Whether kvmesh is clearly better in prefill time or in mean TTFT, and the sentence that says so."""

    has_gain: bool
    text: str


def conclude(gpu_caches: Row, offloading: Row, kvmesh: Row) -> Conclusion:
    """Compare kvmesh with local offloading, or with the GPUs' caches alone if offloading adds nothing to them."""
    offloading_change = _prefill_change(offloading, gpu_caches)
    is_offloading_useful = offloading_change <= -PREFILL_CHANGE_MIN
    baseline = offloading if is_offloading_useful else gpu_caches

    prefill_change = _prefill_change(kvmesh, baseline)
    ttft_change = kvmesh["ttft_s"]["mean"] / baseline["ttft_s"]["mean"] - 1

    name = "local offloading" if is_offloading_useful else "the GPUs' own caches"
    ttft = "about the same" if abs(ttft_change) < TTFT_CHANGE_MIN else "a lower" if ttft_change < 0 else "a higher"

    if prefill_change <= -PREFILL_CHANGE_MIN:
        saved = f"{-prefill_change:.0%} of the prefill time"
        return Conclusion(True, f"Against {name}, kvmesh saves {saved}, and has {ttft} mean TTFT.")

    if ttft_change <= -TTFT_CHANGE_MIN:
        cost = f", which is {prefill_change:.0%} higher" if prefill_change >= PREFILL_CHANGE_MIN else ""
        return Conclusion(
            True, f"kvmesh gains nothing over {name} in prefill time{cost}, but its routing gives a lower mean TTFT."
        )

    if is_offloading_useful:
        saved = f"{-offloading_change:.0%} of the prefill time"
        return Conclusion(False, f"kvmesh gains nothing over local offloading, which saves {saved}.")
    return Conclusion(False, "kvmesh gains nothing: the GPUs' own caches serve this trace as well.")


def _prefill_change(row: Row, baseline: Row) -> float:
    return float(row["prefill_gpu_hours"] / baseline["prefill_gpu_hours"] - 1)
