"""Renders the frame and the tables of a self-contained HTML report."""

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Final

from operations.files.plots import format_number

STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 62rem; padding: 0 1rem; color: #1f2937; }
svg { width: 100%; max-width: 800px; } svg text { font-size: 12px; fill: #374151; }
pre { white-space: pre-wrap; }
.grid { stroke: #e5e7eb; } .band { fill: #6b728014; stroke: #d1d5db; }
table { border-collapse: collapse; } td, th { padding: .15rem .8rem .15rem 0; text-align: left; }
td.number { text-align: right; font-variant-numeric: tabular-nums; } .void { color: #b91c1c; font-weight: bold; }
"""


def render_document(title: str, verdict: str, parts: Iterable[str], *, sound: bool) -> str:
    """Return a complete HTML document. The verdict is highlighted in red unless `sound` is true."""
    return "\n".join(
        (
            f"<!doctype html><html lang='en'><head><meta charset='utf-8'><title>{escape(title)}</title>",
            f"<style>{STYLE}</style></head><body><h1>{escape(title)}</h1>",
            f"<p class='{'sound' if sound else 'void'}'>{escape(verdict)}</p>",
            *parts,
            "</body></html>",
        )
    )


def render_key_value_table(rows: Mapping[str, object]) -> str:
    """Return a two-column HTML table of names and values."""
    return render_table((), [(name, value) for name, value in rows.items()])


def render_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Return an HTML table with labels in the first column and right-aligned values in the others."""
    titles = "".join(f"<th>{escape(title)}</th>" for title in head)
    lines = (
        f"<tr><td>{escape(_format_cell(name))}</td>"
        + "".join(f"<td class='number'>{escape(_format_cell(value))}</td>" for value in values)
        + "</tr>"
        for name, *values in rows
    )
    return f"<table>{f'<tr>{titles}</tr>' if titles else ''}{''.join(lines)}</table>"


def _format_cell(value: object) -> str:
    if isinstance(value, float):
        return format_number(value)
    return f"{value:,}" if isinstance(value, int) and not isinstance(value, bool) else str(value)
