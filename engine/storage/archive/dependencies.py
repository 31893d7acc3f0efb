"""States which record of another group each record needs, by matching the groups' facts with each other.

Each function takes all facts of some ids, with each group's facts in the order of its journal. None of them compares
the times of two groups.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import AccountFlag, Kind
from engine.core.pinned_accounts import PinnedAccounts
from engine.core.placement import compute_account_slot
from engine.core.settings import Settings, list_slot_owners
from engine.core.split.buckets import PAUSING_FLAG, RESUMING_FLAG
from engine.storage.archive.facts import FACT, Facts, Role
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.row_reader import Mask

DEPENDENCY: Final = np.dtype([("group", "u2"), ("log_index", "i8"), ("source", "u2"), ("needed_index", "i8")])
"""The dtype of one dependency: the record `log_index` of `group` needs the record `needed_index` of `source`."""
Dependencies: TypeAlias = npt.NDArray[np.void]
MISSING: Final = (1 << 63) - 1
"""The log index of a record that the archive does not have, so that no restore can meet a dependency on it."""
_NO_FACT: Final = np.zeros(1, FACT)
_NO_FACT["log_index"] = MISSING
_DIRECTORY_GROUP: Final = 0
_STOP_FLAGS: Final = PAUSING_FLAG | int(AccountFlag.FROZEN | AccountFlag.CLOSED)


class PairedSteps(NamedTuple):
    """The facts of `n` pairs of a leg and a participant, each of shape (n,). An absent fact has the index `MISSING`."""

    prepares: Facts
    """The prepare that the participant has not released."""
    decisions: Facts
    commits: Facts
    refusals: Facts
    """The refusals in tails, of any shape."""
    refused_pairs: Indexes
    """The index of each refusal's pair."""


def _label_equal_facts(facts: Facts, *fields: str) -> tuple[Indexes, int]:
    """Number the distinct combinations of the id and some group fields. Return each fact's number, and their count."""
    groups = np.zeros(len(facts), np.uint32)
    for field in fields:
        groups = groups << 16 | facts[field]
    keys = [groups, np.ascontiguousarray(facts["id"][:, 0]), np.ascontiguousarray(facts["id"][:, 1])]
    order, is_first, labels = np.lexsort(keys), np.zeros(len(facts), np.bool_), np.empty(len(facts), np.int64)
    for key in keys:
        is_first[1:] |= np.diff(key[order]) != 0
    labels[order] = is_first.cumsum()
    return labels, int(is_first.sum()) + 1


def _select_last_facts(facts: Facts, labels: Indexes, count: int, is_wanted: Mask) -> Facts:
    """Return the last wanted fact of each label, shape (count,)."""
    indexes = np.full(count, -1)
    np.maximum.at(indexes, labels[is_wanted], np.flatnonzero(is_wanted))
    selected = facts.take(indexes) if len(facts) else _NO_FACT.copy()
    selected[indexes < 0] = _NO_FACT
    return selected


def _build_dependencies(facts: Facts, source_field: str, needed_indexes: npt.ArrayLike) -> Dependencies:
    dependencies = np.empty(len(facts), DEPENDENCY)
    dependencies["group"], dependencies["log_index"] = facts["group"], facts["log_index"]
    dependencies["source"], dependencies["needed_index"] = facts[source_field], needed_indexes
    present: Dependencies = dependencies[facts["log_index"] != MISSING]
    return present


def pair_steps(facts: Facts) -> PairedSteps:
    """Bring together the steps that a coordinator and one participant have logged for the same leg."""
    roles, (labels, count) = facts["role"], _label_equal_facts(facts, "participant", "coordinator")
    prepares = _select_last_facts(facts, labels, count, (roles == Role.PREPARE) | (roles == Role.RELEASE))
    prepares[prepares["role"] == Role.RELEASE] = _NO_FACT
    decisions, commits = (
        _select_last_facts(facts, labels, count, roles == role) for role in (Role.DECISION, Role.COMMIT)
    )
    return PairedSteps(prepares, decisions, commits, facts[roles == Role.REFUSAL], labels[roles == Role.REFUSAL])


def match_steps(pairs: PairedSteps) -> Iterator[Dependencies]:
    """Yield the dependencies of two-phase commit steps.

    A decision to post needs a prepare that can still be committed with the decided amounts. A commit needs that
    decision. A record of a tail can never be restored if the other group has acted on a different decision.
    """
    prepares, decisions, commits, refusals, refused_pairs = pairs
    is_prepared, is_applied = _mask_covered_decisions(prepares, decisions), _mask_applied_decisions(commits, decisions)
    is_committed = commits["log_index"] != MISSING
    is_prepared &= ~(decisions["is_tail"] & is_committed & ~is_applied)
    yield _build_dependencies(decisions, "participant", np.where(is_prepared, prepares["log_index"], MISSING))
    yield _build_dependencies(commits, "coordinator", np.where(is_applied, decisions["log_index"], MISSING))
    is_overruled = np.where(
        refusals["group"] == refusals["coordinator"],
        is_committed[refused_pairs] & (prepares["digest"][refused_pairs] == refusals["digest"]).all(1),
        (decisions["digest"][refused_pairs] == refusals["digest"]).all(1),
    )
    yield _build_dependencies(refusals[is_overruled], "group", MISSING)


def _mask_covered_decisions(prepares: Facts, decisions: Facts) -> Mask:
    """Return which decisions belong to the attempt that is prepared, and move no more than it has reserved."""
    # A cutover between the two steps gives the same transaction another plan, and therefore another digest.
    is_replanned = (prepares["epoch"] != decisions["epoch"]) & ~prepares["is_tail"] & ~decisions["is_tail"]
    is_same = (prepares["digest"] == decisions["digest"]).all(1) | is_replanned
    (prepared_low, prepared_high), (low, high) = prepares["amount"].T, decisions["amount"].T
    is_funded = (high < prepared_high) | ((high == prepared_high) & (low <= prepared_low))
    is_funded |= ~np.isin(decisions["kind"], (Kind.POST, Kind.RESERVE, Kind.REVERSE))  # A reservation funds the leg.
    is_covered: Mask = is_same & is_funded & (prepares["attempt"] >= decisions["attempt"])
    return is_covered


def _mask_applied_decisions(commits: Facts, decisions: Facts) -> Mask:
    """Return which commits have moved and returned exactly the decided amounts."""
    is_applied: Mask = (commits["amount"] == decisions["amount"]).all(1) & (
        (commits["returned"] == decisions["returned"]) | ~np.isin(commits["kind"], (Kind.COMMIT, Kind.RELEASE))
    )
    return is_applied


def match_expiries(facts: Facts) -> Dependencies:
    """Return the dependencies of the expiries that participants have applied.

    A coordinator that has lost an expiry repeats it with the same amount, if it has decided the same captures. With an
    open capture, it could instead post money that the participant has returned. An expiry therefore needs the
    coordinator's expiry, or else the participant's own end of every capture.
    """
    facts = facts[(facts["role"] >= Role.CAPTURE_PREPARED) & (facts["role"] <= Role.EXPIRY_COPY)]
    roles, (labels, count) = facts["role"], _label_equal_facts(facts, "group")
    is_copy, is_finish = roles == Role.EXPIRY_COPY, roles == Role.CAPTURE_FINISHED
    open_counts = np.bincount(labels, (roles == Role.CAPTURE_PREPARED).astype(np.int64) - is_finish, count)
    finished_indexes = np.zeros(count, np.int64)
    np.maximum.at(finished_indexes, labels[is_finish], facts["log_index"][is_finish])
    copies, own_indexes = facts[is_copy], np.where(open_counts > 0, MISSING, finished_indexes)[labels[is_copy]]
    labels, count = _label_equal_facts(facts, "coordinator")
    expiries = _select_last_facts(facts, labels, count, roles == Role.EXPIRY)[labels[is_copy]]
    needs_coordinator = (own_indexes > copies["log_index"]) & (expiries["log_index"] != MISSING)
    needs_coordinator &= (expiries["amount"] == copies["amount"]).all(1)
    dependencies = _build_dependencies(copies, "group", own_indexes)
    dependencies[needs_coordinator] = _build_dependencies(copies, "coordinator", expiries["log_index"])[
        needs_coordinator
    ]
    return dependencies


class _AccountFact(NamedTuple):
    role: int
    log_index: int
    version: int
    epoch: int
    flags: int


def match_buckets(facts: Facts, settings: Settings, unanswered_indexes: Mapping[int, int]) -> Dependencies:
    """Return the dependencies of the splits and updates of split accounts.

    A bucket needs the split in the home group and in the directory, and the update that it copies. An update with a
    mark rests on a reading of every bucket. That reading is not logged, so the update needs the copy that follows it.
    `unanswered_indexes` has the record of each group that stands in for a copy which the group has not logged. For
    a closing it does so only if the bucket is stopped, because the group's archive could end before its last payment.
    """
    facts = facts[facts["role"] >= Role.BUCKET]
    labels, _ = _label_equal_facts(facts)
    facts = facts[np.isin(labels, labels[facts["role"] == Role.BUCKET])]
    accounts = defaultdict[bytes, dict[int, list[_AccountFact]]](lambda: defaultdict(list))
    columns = facts[["group", "role", "log_index", "attempt", "epoch", "flags"]].tolist()
    for account_id, (group, *fields) in zip(facts["id"], columns, strict=True):
        accounts[account_id.tobytes()][group].append(_AccountFact(*fields))
    owners, pinned_homes = list_slot_owners(settings), PinnedAccounts.from_cutovers(settings.cuts).homes
    dependencies = list[tuple[int, int, int, int]]()
    for account, histories in accounts.items():
        slot = compute_account_slot(account, settings.hash_seed, settings.placement_hash)
        home = pinned_homes.get(account, owners[slot])
        dependencies += _match_bucket_copies(histories, home)
        for update in (fact for fact in histories[home] if fact.role == Role.MARKED_UPDATE):
            later_groups = {cutover.group for cutover in settings.cuts[update.epoch :]}
            for group in unanswered_indexes.keys() - later_groups - {home}:
                may_pay = update.flags & AccountFlag.CLOSED and not _is_stopped(histories[group])
                stand_in_index = MISSING if may_pay else unanswered_indexes[group]
                copy_index = _find_version(histories[group], update.version, stand_in_index)
                dependencies.append((home, update.log_index, group, copy_index))
    return np.array(dependencies, DEPENDENCY)


def _match_bucket_copies(histories: dict[int, list[_AccountFact]], home: int) -> Iterator[tuple[int, int, int, int]]:
    split_indexes = {
        group: next((fact.log_index for fact in histories[group] if fact.role == Role.BUCKET), MISSING)
        for group in (home, _DIRECTORY_GROUP)
    }
    for group in histories.keys() - {home}:
        for bucket in (fact for fact in histories[group] if fact.role == Role.BUCKET):
            yield from ((group, bucket.log_index, source, index) for source, index in split_indexes.items())
            yield group, bucket.log_index, home, _find_version(histories[home], bucket.version, MISSING)


def _is_stopped(history: list[_AccountFact]) -> bool:
    """Return whether a bucket is paused, frozen or closed after its last record."""
    version = max((fact.version for fact in history), default=0)
    changes = [fact for fact in history if fact.version == version and fact.flags & (_STOP_FLAGS | RESUMING_FLAG)]
    return bool(changes and changes[-1].flags & _STOP_FLAGS)


def _find_version(history: list[_AccountFact], version: int, default: int) -> int:
    """Return the log index at which a group's account or bucket first had at least this version."""
    return next((fact.log_index for fact in history if fact.version >= version), default)
