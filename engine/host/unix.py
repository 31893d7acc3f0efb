"""Provides the modules that only Unix has, so that Windows can import the commands that only call a cluster."""

import sys
from typing import TYPE_CHECKING, Final, NoReturn

from engine.exit_codes import EngineStopped, ExitCode

__all__ = ["IS_UNIX", "build_unix_error", "fcntl", "resource"]

IS_UNIX: Final = sys.platform != "win32"


def build_unix_error(subject: str) -> EngineStopped:
    """Return the error for a command or an option that cannot work on Windows."""
    message = f"{subject} needs Linux or macOS: run it in the Compose cluster's container, or under WSL"
    return EngineStopped(ExitCode.USAGE, message)


class _MissingModule:
    def __getattr__(self, name: str) -> NoReturn:
        raise build_unix_error(f"the system call {name}, which these options use,")


if TYPE_CHECKING or IS_UNIX:
    import fcntl
    import resource
else:
    fcntl = resource = _MissingModule()
