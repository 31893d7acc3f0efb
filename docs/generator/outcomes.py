"""Generates the reference of outcomes, faults and exit codes from `posting-engine errors`."""

import json
from collections.abc import Iterator
from typing import Final

from click.testing import CliRunner

from cli.main import posting_engine
from docs.generator.markdown import format_table

SECTIONS: Final = {
    "outcomes": "An outcome is permanent. Every retry with the same id and fields returns it again. "
    "[Guarantees](../concepts/guarantees.md) lists the exceptions.",
    "faults": (
        "A fault is an error without an outcome. Either nothing was logged, or the outcome is unknown and you must "
        "retry with the same id. [Idempotency](../concepts/idempotency.md) explains how to tell the two cases apart."
    ),
    "exit-codes": "Every command and server exits with one of these codes. The [runbook](runbook.md) says "
    "what to do about each.",
}


def render() -> Iterator[str]:
    """Yield the Markdown blocks of the page."""
    tables = json.loads(CliRunner().invoke(posting_engine, ["errors", "--json"], catch_exceptions=False).stdout)
    yield "# Outcomes, faults and exit codes"
    yield "`posting-engine errors` prints the same lists."
    for name, introduction in SECTIONS.items():
        rows = [
            [value if column in ("number", "meaning") or not value else f"`{value}`" for column, value in row.items()]
            for row in tables[name]
        ]
        yield f"## {name.replace('-', ' ').capitalize()}"
        yield introduction
        yield format_table(list(tables[name][0]), rows)
