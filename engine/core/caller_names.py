"""Builds and interprets the callers' names that the journal records."""

import re
from typing import Final
from urllib.parse import unquote

from engine.core.bounds import IDENTITY_BYTES_MAX

RECOVERY_CALLER_PREFIX: Final = "courier of group "
"""The start of the name under which a recovery worker finishes another caller's cross-group transaction."""
_CERTIFICATE_SCHEME: Final = "spiffe://"
_ORIGINAL_SEPARATOR: Final = " for "
APPROVER_SEPARATOR: Final = " approved by "
"""The text between the proposer and the approver in a recorded name. An authenticated name has no spaces."""
PARTY_NAME_BYTES_MAX: Final = 108
"""The longest name of a proposer or approver. Two of them fit in a log record, also after `name_recovery_worker`."""
_CLUSTER_PREFIX: Final = re.compile(r"\Aspiffe://[0-9a-f]{32}/")


def name_approved_caller(proposer: str, approver: str) -> str:
    """Return the name under which an approved command runs."""
    return f"{proposer}{APPROVER_SEPARATOR}{approver}"


def is_same_person(first: str, second: str) -> bool:
    """Return whether two names differ only in their case, their percent-encoding or a cluster's id.

    One grant to a URN covers a certificate and a token, whose names are encoded differently. The result is the same on
    every replica, because only ASCII letters are folded.
    """
    return len({_CLUSTER_PREFIX.sub("", unquote(name)).encode().lower() for name in (first, second)}) == 1


def name_recovery_worker(group: int, caller: str) -> str:
    """Return the name under which a group's recovery worker finishes a transaction of `caller`, which may be "".

    A caller is omitted if the name would not fit in a log record or in gRPC metadata.
    """
    worker = f"{RECOVERY_CALLER_PREFIX}{group}"
    name = f"{worker}{_ORIGINAL_SEPARATOR}{caller}"
    return name if caller and name.isascii() and name.isprintable() and len(name) <= IDENTITY_BYTES_MAX else worker


def find_original_caller(recorded: str) -> str:
    """Return the caller that sent a request with a recorded name, or "" if a recovery worker did not know it."""
    return recorded.partition(_ORIGINAL_SEPARATOR)[2] if recorded.startswith(RECOVERY_CALLER_PREFIX) else recorded


def is_same_caller(wanted: str, recorded: str) -> bool:
    """Return whether `wanted` is the recorded name, or that name without "spiffe://CLUSTER/".

    The short name matches under any cluster id, because a restore gives every caller a new certificate. An approved
    command belongs to both its proposer and its approver.
    """
    if APPROVER_SEPARATOR in recorded and recorded != wanted:
        return any(is_same_caller(wanted, party) for party in recorded.split(APPROVER_SEPARATOR))
    if recorded.startswith(_CERTIFICATE_SCHEME) and recorded.split("/", 3)[3:] == [wanted]:
        return True
    return recorded == wanted


def may_act_for(wanted: str, recorded: str) -> bool:
    """Return whether a step with the recorded name may belong to a request of the caller `wanted`."""
    return is_same_caller(wanted, recorded) or recorded.startswith(RECOVERY_CALLER_PREFIX)
