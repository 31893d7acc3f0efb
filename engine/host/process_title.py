"""Names the engine's forked processes in the process list.

On macOS the titles stay as they are, because `setproctitle` calls system frameworks there that can kill the child of a
`fork`. The engine reads titles only from /proc, which macOS does not have.
"""

import sys

if sys.platform != "darwin":
    import setproctitle


def set_process_title(title: str) -> None:
    """Replace this process's title."""
    if sys.platform != "darwin":
        setproctitle.setproctitle(title)


def add_role_to_title(role: str) -> None:
    """Append a child's role in parentheses to the title that it inherited."""
    if sys.platform != "darwin":
        setproctitle.setproctitle(f"{setproctitle.getproctitle()} ({role})")
