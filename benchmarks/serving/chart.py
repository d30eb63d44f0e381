"""The README's chart: each system's TTFT in the workload ``agents``, as SVG.

It has no background, and only colours that have a contrast of 3:1 or more on white and on near black: an image cannot
know the theme of the page around it.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from typing import Any
from xml.sax.saxutils import escape

from benchmarks.serving.goals import RIVALS, ROUTER, Results

MEASURES = {"ttft_p50_ms": "median", "ttft_mean_ms": "mean", "ttft_p90_ms": "p90"}
TITLE = "TTFT of coding agents, in seconds; lower is better"
LEGEND = "Bars are the mean of the seeds, and lines their range. Memory starts full."
TEXT = "#747d87"
OUR_BAR = "#2f81f7"
OTHER_BAR = "#8b949e"
LABELS_WIDTH = 220
VALUE_WIDTH = 38
BAR_WIDTH = 140
PANEL_WIDTH = 190
TOP = 46
ROW_HEIGHT = 29
CAPTION_CHARS = 120


def chart(report: Mapping[str, Any]) -> str:
    """Draw the TTFT of kvmesh's router and of competing systems as an SVG bar chart, from a `report.document`.

    A bar is the mean over the seeds, and a line their range. Systems without a valid run for every seed are omitted.
    """
    results = Results(report["runs"], "agents")
    systems = [system for system in (ROUTER, *RIVALS) if isinstance(results.value(system, "ttft_mean_ms"), float)]

    shapes = [f"<title>{TITLE}</title>", _text(0, 16, TITLE, 'font-weight="600" font-size="15"')]
    shapes += [_text(0, TOP + index * ROW_HEIGHT + 15, results.label(system)) for index, system in enumerate(systems)]

    left = LABELS_WIDTH
    for field, heading in MEASURES.items():
        values = {system: float(results.value(system, field)) / 1000 for system in systems}
        ranges = {system: [ms / 1000 for ms in results.extremes(system, field)] for system in systems}
        shapes += _panel(values, ranges, heading, left + VALUE_WIDTH)
        left += PANEL_WIDTH

    bottom = TOP + len(systems) * ROW_HEIGHT + 6
    for line in textwrap.wrap(f"{LEGEND} {report['testbed']}.", CAPTION_CHARS):
        bottom += 16
        shapes.append(_text(0, bottom, escape(line), 'font-size="12"'))

    size = f'width="{left}" height="{bottom + 6}" viewBox="0 0 {left} {bottom + 6}"'
    style = f'font-family="system-ui, sans-serif" font-size="13" fill="{TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} {style}>', *shapes, "</svg>\n"])


def _panel(values: Mapping[str, float], ranges: Mapping[str, Sequence[float]], heading: str, left: int) -> list[str]:
    shapes = [_text(left, TOP - 8, heading)]
    scale = BAR_WIDTH / max((highest for _, highest in ranges.values()), default=1.0)
    for index, system in enumerate(values):
        top = TOP + index * ROW_HEIGHT
        length = values[system] * scale
        colour = OUR_BAR if system == ROUTER else OTHER_BAR
        shapes.append(f'<rect x="{left}" y="{top + 2}" width="{length:.1f}" height="17" rx="2" fill="{colour}"/>')
        shapes.append(_text(left - 6, top + 15, f"{values[system]:.2f}", 'text-anchor="end"'))

        start, end = (left + value * scale for value in ranges[system])
        shapes.append(f'<path d="M{start:.1f} {top + 23}H{end:.1f}" stroke="{colour}" stroke-width="2"/>')
    return shapes


def _text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes and " "}{attributes}>{words}</text>'
