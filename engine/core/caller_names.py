"""Builds and interprets the callers' names that the journal records."""

from typing import Final

from engine.core.bounds import IDENTITY_BYTES_MAX

RECOVERY_CALLER_PREFIX: Final = "courier of group "
"""The start of the name under which a recovery worker finishes another caller's cross-group transaction."""
_CERTIFICATE_SCHEME: Final = "spiffe://"
_ORIGINAL_SEPARATOR: Final = " for "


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

    The short name matches under any cluster id, because a restore gives every caller a new certificate.
    """
    if recorded.startswith(_CERTIFICATE_SCHEME) and recorded.split("/", 3)[3:] == [wanted]:
        return True
    return recorded == wanted


def may_act_for(wanted: str, recorded: str) -> bool:
    """Return whether a step with the recorded name may belong to a request of the caller `wanted`."""
    return is_same_caller(wanted, recorded) or recorded.startswith(RECOVERY_CALLER_PREFIX)
