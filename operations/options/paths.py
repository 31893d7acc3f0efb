"""Parameter types for paths. None takes a URL for a local path, which would fill a folder with a name like `s3:`."""

import re
from pathlib import Path
from typing import Any, Final

import click

from engine.config import S3_SCHEME
from engine.redaction import redact_address

_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/")


class LocalPath(click.Path):
    """A click parameter type for the path of a file or folder, which rejects a URL."""

    advice = "name a local path, and copy from or to remote storage with a tool such as rclone"

    def __init__(self, original: click.Path) -> None:
        """Take over all checks of `original`."""
        vars(self).update(vars(original))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path, or fail with a usage error."""
        if isinstance(value, str) and _URL.match(value):
            self.fail(f"{redact_address(value)!r} is a URL: {self.advice}", param, ctx)
        return super().convert(value, param, ctx)


class FolderOrBucket(LocalPath):
    """A click parameter type for an archive, which is a folder or a URL of the form `s3://BUCKET/PREFIX`."""

    advice = "name a folder, or a bucket as s3://BUCKET/PREFIX"

    def __init__(self) -> None:
        super().__init__(click.Path(file_okay=False, path_type=Path))

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return an `ArchivePath`. Raises `EngineStopped` if a bucket's URL or credentials are invalid."""
        if isinstance(value, str) and value.startswith(S3_SCHEME):
            from engine.storage.archive.bucket_paths import parse_bucket_url  # noqa: PLC0415 - keeps `--help` quick

            return parse_bucket_url(value)
        return super().convert(value, param, ctx)


def reject_urls_as_paths(command: click.Command) -> click.Command:
    """Make every path parameter of a command and of its loaded subcommands reject a URL, and return the command."""
    for parameter in command.params:
        if type(parameter.type) is click.Path:
            parameter.type = LocalPath(parameter.type)
    for subcommand in command.commands.values() if isinstance(command, click.Group) else ():
        reject_urls_as_paths(subcommand)
    return command
