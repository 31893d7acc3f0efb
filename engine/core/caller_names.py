"""Compares the callers' names that the journal records with the name in a search by caller."""

from typing import Final

RECOVERY_CALLER_PREFIX: Final = "courier of group "
"""The start of the name under which a recovery worker finishes another caller's cross-group transaction."""
_CERTIFICATE_SCHEME: Final = "spiffe://"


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
