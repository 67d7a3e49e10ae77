"""A bar chart as SVG: the CPU time of a known name, for each program with its cache and without.

A page shows the picture on white or on black, and the picture does not know which. So it has no background,
and its colours have the same contrast with both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

WIDTH, LABEL, LINE, TOP = 720, 125, 17, 52
TEXT, CACHED, FORWARDED = "#7a7a7a", "#1a8f5a", "#5b7fc7"
NOTE = "Only dnsproxy also checks each query against a policy, and tracks the addresses for the firewall."


def draw(programs: Sequence[tuple[str, float | None, float | None]]) -> str:
    """Return the chart; each program has its microseconds from the cache, and forwarded."""
    most = max(cost or 0 for _, *costs in programs for cost in costs) or 1
    scale, lines, y = (WIDTH - LABEL - 60) / most, [], TOP
    for title, *costs in programs:
        bars = [(cost, colour) for cost, colour in zip(costs, (CACHED, FORWARDED), strict=True) if cost]
        if bars:
            lines.append(_text(LABEL - 10, y + len(bars) * LINE / 2 + 2, title, "end"))
        for cost, colour in bars:
            width = cost * scale
            lines.append(
                f'<rect x="{LABEL}" y="{y}" width="{width:.1f}" height="{LINE - 3}" rx="2" fill="{colour}"/>'
            )
            lines.append(_text(LABEL + width + 6, y + LINE - 5, f"{cost:.1f}"))
            y += LINE
        y += 9 if bars else 0
    lines.append(_text(0, y + LINE - 5, NOTE))
    y += LINE + 2
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{y}" viewBox="0 0 {WIDTH} {y}"'
    legend = [
        _text(0, 16, "CPU microseconds for a known name, 20,000 names (less is better)"),
        f'<rect x="{LABEL}" y="28" width="12" height="12" rx="2" fill="{CACHED}"/>',
        _text(LABEL + 18, 39, "from the cache"),
        f'<rect x="{LABEL + 130}" y="28" width="12" height="12" rx="2" fill="{FORWARDED}"/>',
        _text(LABEL + 148, 39, "forwarded to a server"),
    ]
    return "\n".join(
        [f'{head} font-family="sans-serif" font-size="13" fill="{TEXT}">', *legend, *lines, "</svg>", ""]
    )


def _text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{text}</text>'
