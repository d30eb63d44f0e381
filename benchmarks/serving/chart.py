"""The README's chart: each system's TTFT in the workload ``agents``, as SVG.

It has no background, and only colours that have a contrast of 3:1 or more on white and on near black: an image cannot
know the theme of the page around it.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping
from typing import Any
from xml.sax.saxutils import escape

from benchmarks.serving.goals import OURS, ROUTER, TWO_ROUTERS, Results
from benchmarks.serving.results import SYSTEMS
from benchmarks.serving.workloads import AGENT_SCALE

MEASURES = {"ttft_p50_ms": "median", "ttft_mean_ms": "mean", "ttft_p90_ms": "p90"}
TITLE = "TTFT of coding agents, in seconds at full scale; lower is better"
TEXT, OUR_BAR, OTHER_BAR = "#747d87", "#2f81f7", "#8b949e"
LABELS_WIDTH, VALUE_WIDTH, BAR_WIDTH, PANEL_WIDTH = 180, 38, 150, 200
TOP, ROW_HEIGHT, CAPTION_CHARS = 46, 23, 120


def chart(report: Mapping[str, Any]) -> str:
    """The chart of a `report.document`. A bar is the mean over the seeds."""
    results = Results(report["runs"], "agents")
    systems = [one for one in SYSTEMS if one != TWO_ROUTERS and isinstance(results.value(one, "ttft_mean_ms"), float)]
    systems.sort(key=lambda one: one != ROUTER)
    shapes, left = [f"<title>{TITLE}</title>", _text(0, 16, TITLE, 'font-weight="600" font-size="15"')], LABELS_WIDTH
    shapes += [_text(0, TOP + index * ROW_HEIGHT + 15, SYSTEMS[one]) for index, one in enumerate(systems)]
    for field, heading in MEASURES.items():
        values = {one: float(results.value(one, field)) * AGENT_SCALE.seconds / 1000 for one in systems}
        shapes += _panel(values, heading, left + VALUE_WIDTH)
        left += PANEL_WIDTH
    bottom = TOP + len(systems) * ROW_HEIGHT + 6
    for line in textwrap.wrap(f"{report['testbed']}.", CAPTION_CHARS):
        shapes.append(_text(0, bottom := bottom + 16, escape(line), 'font-size="12"'))
    size = f'width="{left}" height="{bottom + 6}" viewBox="0 0 {left} {bottom + 6}"'
    style = f'font-family="system-ui, sans-serif" font-size="13" fill="{TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} {style}>', *shapes, "</svg>\n"])


def _panel(values: Mapping[str, float], heading: str, left: int) -> list[str]:
    shapes = [_text(left, TOP - 8, heading)]
    for index, system in enumerate(values):
        top = TOP + index * ROW_HEIGHT
        length, colour = values[system] / max(values.values()) * BAR_WIDTH, OUR_BAR if system in OURS else OTHER_BAR
        shapes.append(f'<rect x="{left}" y="{top + 2}" width="{length:.1f}" height="17" rx="2" fill="{colour}"/>')
        shapes.append(_text(left - 6, top + 15, f"{values[system]:.1f}", 'text-anchor="end"'))
    return shapes


def _text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes and " "}{attributes}>{words}</text>'
