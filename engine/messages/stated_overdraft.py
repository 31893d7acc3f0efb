"""Reads the overdraft limit of an account update, without loading the kernels as `account_codec` does."""

from postingengine.common.account_settings import OVERDRAFT_UNCHANGED
from postingengine.common.amounts import unsigned
from postingengine.v1.account_pb2 import AccountUpdate


def read_stated_overdraft(update: AccountUpdate) -> int | None:
    """Return the overdraft limit that an update sets, in minor units, or None if the limit stays unchanged."""
    if update.HasField("new_overdraft_limit"):
        return unsigned(update.new_overdraft_limit)
    overdraft = unsigned(update.overdraft_limit)
    return overdraft if update.HasField("overdraft_limit") and overdraft != OVERDRAFT_UNCHANGED else None
