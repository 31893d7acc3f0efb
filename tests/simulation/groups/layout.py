"""Builds the configuration and the account names of a simulated cluster."""

import functools
from typing import Any

import msgspec

from engine.config import ClusterConfig, GroupConfig, LimitsConfig, ReplicaConfig
from engine.core.bounds import SLOTS
from engine.core.formats.records import AccountFlag
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION, Ledger, Settings, list_slot_owners

ACCOUNTS = 3
CLUSTER_ID = "5a" * 16
HASH_SEED = 7
GRACE_MS = 150


def configs(count: int, members: tuple[str, ...], *, grows: int = 0) -> tuple[ClusterConfig, ClusterConfig]:
    """Return the cluster's configuration and an outdated one with different slots, which every router starts with.

    `grows` is the number of additional groups, each of which takes over half of one of the first groups.
    """
    limits = LimitsConfig(courier_grace_ms=GRACE_MS, log_record_bytes_target=8 << 10, queue_age_ms_max=2000)
    groups = tuple(
        GroupConfig(
            group=group,
            replicas=tuple(
                ReplicaConfig(id=name, peer=f"peer-{group}{name}:1", grpc=f"node-{group}{name}:1", folder="")
                for name in members
            ),
            splits=group - count if group >= count else None,
        )
        for group in range(count + grows)
    )
    config = ClusterConfig(
        cluster_id=CLUSTER_ID,
        hash_seed=HASH_SEED,
        ledgers=(Ledger(1, "EUR", 2),),
        groups=groups,
        limits=limits,
        unique_ids=False,
    )
    ranges = [(SLOTS * share // count, SLOTS * (share + 1) // count - 1) for share in range(count)]
    old = tuple(msgspec.structs.replace(one, slots=(ranges[(one.group + 1) % count],)) for one in groups[:count])
    old = (*old, *groups[count:])
    return config, msgspec.structs.replace(config, groups=old)


def names_in(group: int, homes: list[int], *, is_split: bool = False) -> list[str]:
    """Return names of accounts in a group, given each slot's group in `homes`.

    If `is_split` is set, every second account, including the last, will move to the new group.
    """
    owned = [slot for slot, home in enumerate(homes) if home == group]
    stay, go = owned[: (len(owned) + 1) // 2], owned[(len(owned) + 1) // 2 :]
    wanted = [set(stay), set(go)] * 2 if is_split else [set(owned)] * ACCOUNTS
    named, found = (f"account-{number}" for number in range(10_000)), list[str]()
    for slots in wanted:
        found.append(
            next(name for name in named if compute_account_slot(id_of(name), HASH_SEED, NEWEST_HASH_VERSION) in slots)
        )
    return found


def id_of(name: str) -> bytes:
    """Return the 16-byte id for an account name."""
    return name.encode().ljust(16, b"\0")


def flags(flag: AccountFlag) -> list[Any]:
    """Return an account's flags as protobuf enum values."""
    return [1] if flag is AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS else []


@functools.cache
def owners(settings: Settings) -> list[int]:
    """Return the group of each slot, cached because the same few settings recur often."""
    return list_slot_owners(settings)
