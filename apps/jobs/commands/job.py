"""Defines `posting-engine job`, which runs batch jobs over many accounts while live posting continues."""

import importlib
from typing import Any, Final

import click

from operations.options.paths import reject_urls_as_paths

JOBS: Final = ("capitalise", "fees", "interest", "payroll", "statements")
"""The available jobs. Each is the `command` of the module of that name in `apps/jobs/commands`."""


class _LazyJobGroup(click.Group):
    """A command group that imports each job's module on first use."""

    def __init__(self, **settings: Any) -> None:
        """Register placeholders under the job names, so that click can suggest a name for a misspelt one."""
        super().__init__(**settings)
        self.commands = dict.fromkeys(JOBS, click.Command(None))

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a job's command, or return None if there is no such job."""
        if cmd_name not in self.commands:
            return None
        command: click.Command = importlib.import_module(f"apps.jobs.commands.{cmd_name}").command
        return reject_urls_as_paths(command)


@click.group()
def job() -> None:
    """Run payroll, fees, interest and statement jobs."""


@job.command(cls=_LazyJobGroup)
def run() -> None:
    """Run a job, or resume one that was stopped.

    Each account is served once, however often the job is started.
    """
