"""Chooses the format version of a log record from its *features*, which are the contents that need newer rules.

A record gets the lowest version that covers its features, so that replicas of earlier releases can apply as much as
possible during an upgrade. `engine.core.formats.log_record` describes each version's rules. Features are plain bits
of an integer, because compiled code finds them (`engine.core.checks.feature_scan`).
"""

from typing import Final

from engine.core.formats import log_record

# Features of transfers and account commands.
SETS_LIMITS: Final = 1 << 0
LIMIT_EXEMPT: Final = 1 << 1
"""A LIMIT_EXEMPT transfer is validated."""
VARIABLE_LEG: Final = 1 << 2
ADJUSTMENT: Final = 1 << 3
BUCKET_PAUSE: Final = 1 << 4
SETS_CONTROLS: Final = 1 << 16
TAGGED_SETTINGS: Final = 1 << 18
BUCKET_BLOCK: Final = 1 << 19
SETS_OWNER: Final = 1 << 28

# Features of calls.
CALL_ORDER: Final = 1 << 5
RESENT_CALLS: Final = 1 << 6
"""Calls must stay in order, and all their routers resend the transfers that wait behind an underfunded bucket."""
TENTATIVE_CALL: Final = 1 << 7
MARKS: Final = 1 << 8
ROUTE_CHECK: Final = 1 << 22
"""The kernel must check the route of the call, or the call gives buckets their ranks."""

# Features of two-phase commit steps.
PREPARE: Final = 1 << 9
MEASURED_STEP: Final = 1 << 10
BALANCING_STEP: Final = 1 << 11
RESOLVED_PLAN: Final = 1 << 12
CHAIN_STEP: Final = 1 << 13
BLOCKED_ABORT: Final = 1 << 17
"""An ABORT step reports that an account in another group is blocked."""
ISOLATED_STEP: Final = 1 << 20
"""A step takes locks (`engine.core.cross_group.balance_locks`), or withdraws a single transfer."""
STEPS: Final = 1 << 23
"""The record has ordinary steps of any kind."""
NAMED_FENCE: Final = 1 << 25
"""A RESERVE step names a fence. The leader removes the fences unless the record gets `FAR_TIME`."""
TIMEOUT_START: Final = 1 << 26
"""A decision opens or adjusts a reservation, whose timeout counts from the time of that decision."""
FAR_TIME: Final = 1 << 27
"""A fence or the start of a timeout is far ahead of the record's time, and every replica has the rules for that."""

# Features of the group.
CONTROLS_WAIT: Final = 1 << 24
"""Every replica can make controls wait for prepared legs (`engine.core.cross_group.kernel.prepared_legs`)."""
BUCKETS: Final = 1 << 15
"""The group has a bucket of a split account."""

VERSION_TABLE: Final = (
    (log_record.FAR_TIME_RULES, FAR_TIME),
    (log_record.ROUTE_RULES, ROUTE_CHECK),
    (log_record.ROUTE_RULES, SETS_OWNER),
    (log_record.ROUTE_RULES, STEPS | CONTROLS_WAIT),
    (log_record.ISOLATION_RULES, TAGGED_SETTINGS),
    (log_record.ISOLATION_RULES, BUCKET_BLOCK),
    (log_record.ISOLATION_RULES, SETS_CONTROLS),
    (log_record.ISOLATION_RULES, ISOLATED_STEP),
    (log_record.CONTROL_RULES, BLOCKED_ABORT),
    (log_record.WITHDRAWAL_RULES, CHAIN_STEP),
    (log_record.ADJUSTMENT_RULES, ADJUSTMENT),
    (log_record.VARIABLE_LEG_RULES, VARIABLE_LEG),
    (log_record.VARIABLE_LEG_RULES, BUCKET_PAUSE),
    (log_record.MARK_RULES, MARKS),
    (log_record.MARK_RULES, BALANCING_STEP | BUCKETS),
    (log_record.TENTATIVE_RULES, TENTATIVE_CALL),
    (log_record.RESOLVED_PLAN_RULES, RESOLVED_PLAN),
    (log_record.BUCKET_RULES, PREPARE | BUCKETS),
    (log_record.BUCKET_RULES, RESENT_CALLS | BUCKETS),
    (log_record.LIMIT_EXEMPT_RULES, LIMIT_EXEMPT),
    (log_record.CALL_ORDER_RULES, CALL_ORDER),
    (log_record.MEASURED_STEP_RULES, MEASURED_STEP),
    (log_record.VELOCITY_LIMITS_VERSION, SETS_LIMITS),
)
"""Each version with features that together require it, highest version first.

Runs, id claims and cold history have records of their own, each with a fixed version.
"""


def choose_version(features: int) -> int:
    """Return the format version for a record of transfers or ordinary steps that has these features."""
    for version, required_features in VERSION_TABLE if features else ():
        if features & required_features == required_features:
            return version
    return log_record.FORMAT_VERSION
