"""The README's chart: the mean TTFT and the throughput of each system, as SVG.

It has no background, and only colours that have a contrast of 3:1 or more on white and on near black: an image cannot
know the theme of the page around it.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from statistics import mean
from typing import Any
from xml.sax.saxutils import escape

from benchmarks.serving.goals import OURS
from benchmarks.serving.results import DISAGGREGATING, SYSTEMS
from benchmarks.serving.sweep import Row

WORKLOADS = {"chat": "Multi-turn chat", "agent": "Coding agents"}
MEASURES = {"ttft_mean_ms": ("mean TTFT, ms", "{:.0f}"), "requests_per_s": ("requests/s", "{:.1f}")}
ROWS = {
    name: label
    for name, label in SYSTEMS.items()
    if name not in DISAGGREGATING and not name.startswith(("lmcache", "mooncake"))
}
TEXT, OUR_BAR, OTHER_BAR = "#747d87", "#2f81f7", "#8b949e"
LABELS_WIDTH, VALUE_WIDTH, BAR_WIDTH, PANEL_WIDTH = 160, 38, 115, 165
TOP, ROW_HEIGHT, CAPTION_CHARS = 46, 23, 120


def chart(report: Mapping[str, Any]) -> str:
    """The chart of a `report.document`. A bar is the mean over the seeds."""
    rows = [row for row in report["runs"] if not (row["skipped"] or row["rate"] or row["is_saturated"])]
    shapes = ["<title>Mean TTFT and throughput of each system</title>"]
    shapes += [_text(0, TOP + index * ROW_HEIGHT + 15, label) for index, label in enumerate(ROWS.values())]
    left = LABELS_WIDTH
    for workload, heading in WORKLOADS.items():
        shapes.append(_text(left + VALUE_WIDTH, 16, heading, 'font-weight="600" font-size="15"'))
        for field in MEASURES:
            shapes += _panel([row for row in rows if row["workload"] == workload], field, left + VALUE_WIDTH)
            left += PANEL_WIDTH
    bottom = TOP + len(ROWS) * ROW_HEIGHT + 6
    for line in textwrap.wrap(f"{report['testbed']}.", CAPTION_CHARS):
        shapes.append(_text(0, bottom := bottom + 16, escape(line), 'font-size="12"'))
    size = f'width="{left}" height="{bottom + 6}" viewBox="0 0 {left} {bottom + 6}"'
    style = f'font-family="system-ui, sans-serif" font-size="13" fill="{TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} {style}>', *shapes, "</svg>\n"])


def _panel(rows: Sequence[Row], field: str, left: int) -> list[str]:
    heading, form = MEASURES[field]
    values = {system: mean(own) for system in ROWS if (own := [row[field] for row in rows if row["system"] == system])}
    shapes = [_text(left, TOP - 8, heading)]
    for index, system in enumerate(ROWS):
        top = TOP + index * ROW_HEIGHT
        if system not in values:
            shapes.append(_text(left, top + 15, "not measured", 'font-style="italic"'))
            continue
        length, colour = values[system] / max(values.values()) * BAR_WIDTH, OUR_BAR if system in OURS else OTHER_BAR
        shapes.append(f'<rect x="{left}" y="{top + 2}" width="{length:.1f}" height="17" rx="2" fill="{colour}"/>')
        shapes.append(_text(left - 6, top + 15, form.format(values[system]), 'text-anchor="end"'))
    return shapes


def _text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes and " "}{attributes}>{words}</text>'
