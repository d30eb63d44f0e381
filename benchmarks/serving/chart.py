"""The README's chart: each system's cached share beside the ideal, as SVG.

It has no background, and only colours that have a contrast of 3:1 or more on white and on near black: an image cannot
know the theme of the page around it.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import mean

from benchmarks.serving.goals import OURS, Row
from benchmarks.serving.results import DISAGGREGATING, SYSTEMS

PANELS = {"prefix": "4 requests at once", "queue": "64 requests at once"}
ROWS = {name: label for name, label in SYSTEMS.items() if name not in DISAGGREGATING}
TEXT, OUR_BAR, OTHER_BAR = "#747d87", "#2f81f7", "#8b949e"
LABELS_WIDTH, VALUE_WIDTH, BAR_WIDTH, PANEL_WIDTH = 140, 42, 200, 270
TOP, ROW_HEIGHT = 54, 24


def chart(rows: Sequence[Row]) -> str:
    """The chart of the runs' rows. A bar is the mean over the seeds."""
    width, bottom = LABELS_WIDTH + len(PANELS) * PANEL_WIDTH, TOP + len(ROWS) * ROW_HEIGHT
    title = "Prompt tokens served from cache, two vLLM servers"
    shapes = [f"<title>{title}</title>", _text(0, 16, title, 'font-weight="600" font-size="15"')]
    shapes += [_text(0, TOP + index * ROW_HEIGHT + 15, label) for index, label in enumerate(ROWS.values())]
    for index, (workload, heading) in enumerate(PANELS.items()):
        left = LABELS_WIDTH + VALUE_WIDTH + index * PANEL_WIDTH
        measured = [row for row in rows if row["workload"] == workload and not row["skipped"]]
        shapes += [_text(left, TOP - 10, heading, 'font-weight="600"'), *_panel(measured, left, bottom)]
    size = f'width="{width}" height="{bottom + 24}" viewBox="0 0 {width} {bottom + 24}"'
    style = f'font-family="system-ui, sans-serif" font-size="13" fill="{TEXT}"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" role="img" {size} {style}>', *shapes, "</svg>\n"])


def _panel(rows: Sequence[Row], left: int, bottom: int) -> list[str]:
    shapes = []
    for index, system in enumerate(ROWS):
        top = TOP + index * ROW_HEIGHT
        shares = [row["cached_percent"] for row in rows if row["system"] == system]
        if not shares:
            shapes.append(_text(left, top + 15, "not measured", 'font-style="italic"'))
            continue
        length, colour = mean(shares) / 100 * BAR_WIDTH, OUR_BAR if system in OURS else OTHER_BAR
        shapes.append(f'<rect x="{left}" y="{top + 2}" width="{length:.1f}" height="17" rx="2" fill="{colour}"/>')
        shapes.append(_text(left - 6, top + 15, f"{mean(shares):.0f} %", 'text-anchor="end"'))
    if rows:
        ideal = mean(row["ideal_percent"] for row in rows)
        x = left + ideal / 100 * BAR_WIDTH
        shapes.append(f'<path d="M{x:.1f} {TOP - 2}V{bottom + 2}" stroke="{TEXT}" stroke-dasharray="4 3"/>')
        shapes.append(_text(x, bottom + 17, f"ideal {ideal:.0f} %", 'text-anchor="middle"'))
    return shapes


def _text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{attributes and " "}{attributes}>{words}</text>'
