"""Makes a command exit with INCOMPLETE after it has printed a result that is incomplete or inexact."""

from typing import Final

import click

from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal

_INCOMPLETE_KEY: Final = "posting-engine.incomplete"


def note_incomplete(line: str) -> None:
    """Print why the current command's result is incomplete or inexact. The command then ends with INCOMPLETE.

    A scheduled job keeps only the output and the exit code, so a note alone would let it file a wrong result.
    """
    click.echo(escape_for_terminal(line), err=True)
    if (context := click.get_current_context(silent=True)) is not None:
        context.meta[_INCOMPLETE_KEY] = True


def require_no_incomplete_note() -> None:
    """Raise `EngineStopped` if the current command has called `note_incomplete`."""
    if click.get_current_context().meta.get(_INCOMPLETE_KEY):
        raise EngineStopped(ExitCode.INCOMPLETE, "the result is incomplete: see the note above")
