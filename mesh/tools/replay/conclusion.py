"""Says what the rows of a comparison show. Pure functions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

GPU_CACHES: Final = "gpu_caches"
OFFLOADING: Final = "offloading"
KVMESH: Final = "kvmesh"
"""The names of the rows."""
SET_UPS: Final = {GPU_CACHES: "GPU caches alone", OFFLOADING: "local offloading", KVMESH: "kvmesh"}

PREFILL_CHANGE_MIN: Final = 0.05
TTFT_CHANGE_MIN: Final = 0.1
"""A smaller change counts as none. Real runs of one trace differ by about a tenth in their mean TTFT. A conclusion
gives no figure for the TTFT, since the simulation does not predict it well enough: see benchmarks/replays.md."""
IDEAL_LOAD_HIGH: Final = 0.8
"""From this utilization on, no cache is likely to end an overload."""

type Row = Mapping[str, Any]
"""See `comparison.summary`."""


class Conclusion(NamedTuple):
    """Whether kvmesh is clearly better in prefill time or in mean TTFT, and the sentence that says so."""

    has_gain: bool | None
    """None if the rows cannot tell."""
    text: str


def conclude(gpu_caches: Row, offloading: Row, kvmesh: Row, ideal_load: float | None) -> Conclusion:
    """Compare kvmesh with local offloading, or with the GPUs' caches alone if offloading adds nothing to them.

    `ideal_load`: the nodes' prefill utilization with an ideal cache; None if all requests have one time.
    """
    if kvmesh["is_overloaded"] or offloading["is_overloaded"]:
        rows = zip(SET_UPS.values(), (gpu_caches, offloading, kvmesh), strict=True)
        return Conclusion(None, _why_overloaded([name for name, row in rows if row["is_overloaded"]], ideal_load))

    is_offloading_useful = gpu_caches["is_overloaded"] or _prefill_change(offloading, gpu_caches) <= -PREFILL_CHANGE_MIN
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

    if gpu_caches["is_overloaded"]:
        return Conclusion(False, "kvmesh gains nothing over local offloading, without which the nodes are overloaded.")
    if is_offloading_useful:
        saved = f"{-_prefill_change(offloading, gpu_caches):.0%} of the prefill time"
        return Conclusion(False, f"kvmesh gains nothing over local offloading, which saves {saved}.")
    return Conclusion(False, "kvmesh gains nothing: the GPUs' own caches serve this trace as well.")


def _why_overloaded(set_ups: Sequence[str], ideal_load: float | None) -> str:
    where = "in all set-ups" if len(set_ups) == len(SET_UPS) else f"with {' and with '.join(set_ups)}"
    if ideal_load is None:
        remedy = "All requests arrive at once: check their timestamps"
    elif ideal_load >= IDEAL_LOAD_HIGH:
        remedy = (
            f"Even with an ideal cache, prefill would take {ideal_load:,.0%} of their time: raise --nodes or --gpus, "
            "check --prefill, or slow the trace down with --load 0.5"
        )
    else:
        remedy = (
            f"With an ideal cache, prefill would take {ideal_load:.0%} of their time on average: raise --nodes, "
            "--memory or --gpu-cache, check --output-token-ms, or slow the trace down with a lower --load"
        )
    return f"No conclusion: the nodes are overloaded {where}. {remedy}."


def _prefill_change(row: Row, baseline: Row) -> float:
    return float(row["prefill_gpu_hours"] / baseline["prefill_gpu_hours"] - 1)
