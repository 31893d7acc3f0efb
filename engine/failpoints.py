"""Failpoints: named points in a protocol at which tests make a process kill itself.

Setting `POSTING_ENGINE_FAILPOINT=name[:count]` arms one failpoint. The process sends itself SIGKILL when it reaches
that point for the `count`-th time (default 1), so nothing is flushed, closed or answered. Without the variable,
failpoints do nothing. A process removes the variable from its environment at startup, so that child processes do not
inherit it.
"""

import os
import signal
from collections.abc import MutableMapping
from enum import StrEnum
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode

FAILPOINT_VARIABLE: Final = "POSTING_ENGINE_FAILPOINT"


class Failpoint(StrEnum):
    """The points at which a process can be made to crash.

    NODE points lie before a record with the named step is proposed, or after that record is applied but before the
    response. ROUTER and COURIER (recovery worker) points lie before the steps are sent, or after their response
    arrives. COLD points lie between the steps of moving history to cold storage. PACK points lie within and after a
    save that replaces journal blocks with a pack.
    """

    NODE_BEFORE_RESERVE_LOGGED = "node-before-reserve-logged"
    NODE_AFTER_RESERVE_LOGGED = "node-after-reserve-logged"
    NODE_BEFORE_DECIDE_LOGGED = "node-before-decide-logged"
    NODE_AFTER_DECIDE_LOGGED = "node-after-decide-logged"
    NODE_BEFORE_COMMIT_LOGGED = "node-before-commit-logged"
    NODE_AFTER_COMMIT_LOGGED = "node-after-commit-logged"
    NODE_BEFORE_RELEASE_LOGGED = "node-before-release-logged"
    NODE_AFTER_RELEASE_LOGGED = "node-after-release-logged"
    NODE_BEFORE_ABORT_LOGGED = "node-before-abort-logged"
    NODE_AFTER_ABORT_LOGGED = "node-after-abort-logged"
    NODE_BEFORE_HOLD_LOGGED = "node-before-hold-logged"
    NODE_AFTER_HOLD_LOGGED = "node-after-hold-logged"
    NODE_BEFORE_EXPIRE_LOGGED = "node-before-expire-logged"
    NODE_AFTER_EXPIRE_LOGGED = "node-after-expire-logged"
    ROUTER_BEFORE_RESERVE_SENT = "router-before-reserve-sent"
    ROUTER_BEFORE_DECIDE_SENT = "router-before-decide-sent"
    ROUTER_AFTER_DECIDE_SENT = "router-after-decide-sent"
    ROUTER_BEFORE_COMMIT_SENT = "router-before-commit-sent"
    ROUTER_AFTER_COMMIT_SENT = "router-after-commit-sent"
    ROUTER_BEFORE_REPLY = "router-before-reply"
    ROUTER_AFTER_REPLY = "router-after-reply"
    COURIER_BEFORE_SENT = "courier-before-sent"
    COURIER_AFTER_SENT = "courier-after-sent"
    COLD_AFTER_OBJECT_WRITTEN = "cold-after-object-written"
    COLD_AFTER_OBJECT_LOGGED = "cold-after-object-logged"
    COLD_AFTER_RELEASE_LOGGED = "cold-after-release-logged"
    COLD_BEFORE_BLOCKS_DROPPED = "cold-before-blocks-dropped"
    COLD_AFTER_BLOCKS_DROPPED = "cold-after-blocks-dropped"
    COLD_AFTER_RUN_WRITTEN = "cold-after-run-written"
    COLD_AFTER_RUN_DROPPED = "cold-after-run-dropped"
    PACK_AFTER_BLOCKS_DELETED = "pack-after-blocks-deleted"
    PACK_AFTER_SAVED = "pack-after-saved"


armed: Failpoint | None = None
"""The failpoint that is armed in this process. Without one, callers need not work out which point they have reached."""
passes_left = 0
"""How often the armed failpoint may still be passed before the crash."""


def arm(environment: MutableMapping[str, str] = os.environ) -> None:
    """Arm the crash-test failpoint named by `POSTING_ENGINE_FAILPOINT`, and remove that environment variable.

    Raises `EngineStopped` (CONFIG_INVALID) if the value is malformed.
    """
    global armed, passes_left
    setting = environment.pop(FAILPOINT_VARIABLE, "")
    name, _, count = setting.partition(":")
    if not setting:
        return
    if name not in Failpoint.__members__.values() or not (count or "1").isdecimal() or not int(count or "1"):
        valid_names = ", ".join(Failpoint)
        raise EngineStopped(
            ExitCode.CONFIG_INVALID,
            f"{FAILPOINT_VARIABLE}={setting} is not NAME or NAME:COUNT: use a count from 1, and one of {valid_names}",
        )
    armed, passes_left = Failpoint(name), int(count or "1") - 1


def reach(point: Failpoint | None) -> None:
    """Kill this process if `point` is the armed failpoint and has now been reached the configured number of times.

    Does nothing if `point` is None.
    """
    global passes_left  # noqa: PLW0603
    if armed is None or point is not armed:
        return
    if passes_left:
        passes_left -= 1
        return
    os.kill(os.getpid(), signal.SIGKILL)
