"""Draws the samples as an SVG image, with one panel for each resource."""

import itertools
import math
from collections import defaultdict
from html import escape

from resources import MIB, RESOURCES

LEFT = 60
WIDTH = 860
MARGIN = 60
HEIGHT = 140
GAP = 56
COLORS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000", "#999999", "#882255"]
DASHES = ["none", "4 2", "1 2", "6 2 1 2"]
# The legend of the last panel has a column for each kind of dash, and is below that panel.
LEGEND_HEIGHT = 15 * len(COLORS)
PANELS = [
    *(("server", name, it.title, it.unit) for name, it in RESOURCES.items()),
    ("client", "memory", "Anonymous memory of the clients and the edge, MiB", MIB),
]


def ticks(highest, most):
    """Returns round numbers from 0 to `highest` or more, in at most `most` steps."""
    step = next(step for power in itertools.count() for it in [1, 2, 5] if (step := it * 10**power) * most >= highest)
    return range(0, step * max(1, math.ceil(highest / step)) + 1, step)


def text(x, y, content, style=""):
    return f'<text x="{x:.0f}" y="{y:.0f}" {style}>{escape(str(content))}</text>'


def panel(title, series, timeline, window, is_last):
    start = timeline[0]["time"]
    seconds = max(1, timeline[-1]["time"] - timeline[0]["time"])
    levels = ticks(max((value for points in series.values() for _, value in points), default=1), 5)

    def x(time):
        return round(WIDTH * (time - start) / seconds, 1)

    def y(value):
        return round(HEIGHT * (1 - value / levels[-1]), 1)

    yield text(0, -18, title, 'font-weight="bold"')
    if window:
        yield f'<path d="M{x(window[0])} 0H{x(window[1])}V{HEIGHT}H{x(window[0])}" fill="#eef6ee"/>'
    for level in levels:
        yield f'<path d="M0 {y(level)}H{WIDTH}" stroke="#ddd"/>' + text(-6, y(level) + 4, level, 'text-anchor="end"')
    for minute in ticks(seconds / 60, 14)[:-1]:
        yield text(x(start + 60 * minute), HEIGHT + 18, f"{minute} min", 'text-anchor="middle"')
    for entry in timeline:
        at = x(entry["time"])
        if entry["kind"] == "phase":
            # The upgrade is too short for its label to fit before the next one.
            top = 9 if entry["text"] == "chaos" else -3
            yield f'<path d="M{at} -12V{HEIGHT}" stroke="#888"/>' + text(at + 2, top, entry["text"], 'font-size="9"')
        elif entry["kind"] == "fault":
            yield f'<path d="M{at} {HEIGHT}v6" stroke="#c00" stroke-width="2"><title>{escape(entry["text"])}</title></path>'
    for index, (name, points) in enumerate(sorted(series.items())):
        column, row = divmod(index, len(COLORS))
        style = f'fill="none" stroke="{COLORS[row]}" stroke-dasharray="{DASHES[column % len(DASHES)]}"'
        yield f'<polyline points="{" ".join(f"{x(time)},{y(value)}" for time, value in points)}" {style}/>'
        left = 200 * column if is_last else WIDTH + 12
        top = 14 + 15 * row + (HEIGHT + 28 if is_last else 0)
        yield f'<path d="M{left} {top - 4}h16" {style}/>' + text(left + 20, top, name)


def draw(samples, timeline, window):
    size = f'width="{LEFT + WIDTH + MARGIN}" height="{len(PANELS) * (HEIGHT + GAP) + GAP + LEGEND_HEIGHT}"'
    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="11">']
    lines.append(f'<rect {size} fill="white"/>')
    for index, (subject, name, title, unit) in enumerate(PANELS):
        series = defaultdict(list)
        for sample in samples:
            if subject in sample and name in sample:
                series[sample[subject]].append((sample["time"], sample[name] / unit))
        lines.append(f'<g transform="translate({LEFT} {GAP + index * (HEIGHT + GAP)})">')
        lines += [*panel(title, series, timeline, window, index == len(PANELS) - 1), "</g>"]
    return "\n".join([*lines, "</svg>\n"])
