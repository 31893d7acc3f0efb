"""Decides up to which log record each group of an archive is restored.

**The problem.** The groups' journals end at different moments, and a tail (`engine.storage.archive.tail`) can hold
records that were never committed. Restoring a step without its counterpart in another group would create or lose money.
Times cannot find the counterpart, because clocks differ, and a deposed leader logs other records at the same times as
its successor.

**The steps.**

1. The caller applies each tail to a scratch store, because only that shows what its records accept and refuse.
2. Each journal is read once, up to the requested time if there is one. Its `facts` go to scratch files by id.
3. `dependencies` matches the facts of each id, and states which record of another group each record needs.
4. A group stops before its first record that needs a record which is not restored. No later record can be kept, because
   each record is validated against all earlier records. This repeats until no group's end changes.

**The invariant.** Every restored step has its counterpart, and no restored step contradicts another.

**After a crash.** Only scratch files are written, and the next run computes the same result.

**Example.** Group 0 prepares a capture in its record 7, and releases it in record 8. The tail of group 1 posts that
capture in record 21. No prepare is left for that decision, so group 1 ends at record 20, and group 0 keeps everything.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from engine.core.bounds import GROUPS_MAX
from engine.core.formats.log_record import RecordKind
from engine.core.settings import Settings, decode_settings
from engine.core.settings_change import BecomeCluster, MoveSlots, apply_settings_change
from engine.storage.archive.dependencies import (
    DEPENDENCY,
    MISSING,
    Dependencies,
    match_buckets,
    match_expiries,
    match_steps,
    pair_steps,
)
from engine.storage.archive.facts import FACT, Facts, extract_facts
from engine.storage.archive.manifest import ArchivedGroup, ArchiveManifest
from engine.storage.archive.paths import ArchivePath
from engine.storage.archive.reader import read_spans
from engine.storage.archive.spilled_table import SpilledTable
from engine.storage.archive.writer import list_settings_changes
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.span_sections import split_at_settings

PARTITION_ROWS: Final = 1 << 19
"""The number of journal rows whose facts are matched at once, which bounds the memory."""
_DECISION: Final = np.dtype(
    [
        ("id", "u8", 2),
        ("amount", "u8", 2),
        ("participant", "u2"),
        ("coordinator", "u2"),
        ("log_index", "i8"),
        ("commit_index", "i8"),
    ]
)
_MIXER: Final = np.uint64(0x9E37_79B9_7F4A_7C15)


class GroupLimit(NamedTuple):
    """The part of one group's records that is restored."""

    end_index: int
    """The records up to this log index are restored. It is 0 for an added group whose cutover is not restored."""
    last_index: int
    """The last record that was available. The records after `end_index` are left out because of their dependencies."""
    last_ns: int
    """The time of the record `last_index`, by the group's own clock."""
    cutover_index: int = 0
    """For an added group, the log index of its cutover. The records up to that index are its source group's."""


class OpenDecision(NamedTuple):
    """A leg that its coordinator has posted in the restored records, and that a participant has yet to commit."""

    participant: int
    coordinator: int
    id: bytes
    amount: bytes
    """The decided amount, as a little-endian u128."""


class RestoreLimits(NamedTuple):
    """The records that make up a restored cluster."""

    groups: dict[int, GroupLimit]
    open_decisions: tuple[OpenDecision, ...] = ()


class _LoggedCutover(NamedTuple):
    source: int
    log_index: int
    hash: bytes


@dataclass
class _ScannedGroup:
    """The results of scanning one group's journal, apart from its facts."""

    is_own: bool
    """Whether the records read last are the group's own, and not copied from its source group."""
    last_index: int = 0
    last_ns: int = 0
    cutover_index: int = 0
    settings: Settings | None = None
    cutovers: dict[int, _LoggedCutover] = field(default_factory=dict)
    """The block of each cutover, oldest first, by the number of its new group."""
    restore_indexes: dict[str, int] = field(default_factory=dict)
    """The log index at which an earlier restore or promotion has assigned each cluster id."""
    agreed_values: dict[tuple[str, int], tuple[object, int]] = field(default_factory=dict)
    """Each of `_list_agreed_values` that a change has introduced, with the log index of that change."""


def compute_restore_limits(
    archive: ArchivePath,
    manifest: ArchiveManifest,
    tails: Mapping[int, Sequence[BlockSpan]],
    at_ns: int | None,
    scratch: Path,
) -> RestoreLimits:
    """Choose the records to restore: all that the dependencies allow, or those of them up to `at_ns`.

    `tails` has the blocks that the tail of each leaderless group produces. `scratch` is a folder for temporary files.
    Raises `EngineStopped` or `OSError`.
    """
    facts = SpilledTable(scratch / "facts", FACT)
    partition_count, groups = sum(group.position for group in manifest.groups) // PARTITION_ROWS + 1, {}
    for group in manifest.groups:
        groups[group.group] = scanned = _ScannedGroup(is_own=len(group.path) < 2)
        spans = chain(read_spans(archive, group), tails.get(group.group, ()))
        for part in _scan_group(scanned, group, spans, choose_time_limit(manifest, at_ns)):
            mixed_ids = (part["id"][:, 0] * _MIXER ^ part["id"][:, 1]) * _MIXER >> np.uint64(32)
            facts.add(part, mixed_ids % np.uint64(partition_count))
    # A group that had a leader was copied up to a mark, so a response that it has not logged was still on its way.
    unanswered_indexes = {
        number: group.last_index if at_ns is None and number not in tails else MISSING
        for number, group in groups.items()
    }
    dependencies, decisions = SpilledTable(scratch / "needs", DEPENDENCY), SpilledTable(scratch / "posted", _DECISION)
    all_settings = [group.settings for group in groups.values() if group.settings is not None]
    if settings := max(all_settings, key=lambda settings: len(settings.cuts), default=None):
        dependencies.add(_match_cutovers(groups, unanswered_indexes), 0)
        dependencies.add(_match_settings(groups, manifest), 0)
        for number, part in enumerate(facts):
            pairs = pair_steps(part)
            for needs in (*match_steps(pairs), match_expiries(part), match_buckets(part, settings, unanswered_indexes)):
                dependencies.add(needs, number)
            decisions.add(_list_decisions(pairs.decisions, pairs.commits), number)
    ends = _settle_ends(groups, dependencies)
    limits = {}
    for number, scanned in groups.items():
        end_index = ends.item(number) if ends[number] >= scanned.cutover_index else 0
        limits[number] = GroupLimit(end_index, scanned.last_index, scanned.last_ns, scanned.cutover_index)
    return RestoreLimits(limits, tuple(_find_open_decisions(decisions, ends)))


def choose_time_limit(manifest: ArchiveManifest, at_ns: int | None) -> int | None:
    """Return the time after which no record of an archive is restored, or None if only dependencies end a group.

    The time up to which all groups are archived is no such limit, because a group whose clock is ahead has acknowledged
    payments after that time.
    """
    return at_ns


def _scan_group(
    scanned: _ScannedGroup, group: ArchivedGroup, spans: Iterable[BlockSpan], until_ns: int | None
) -> Iterator[Facts]:
    """Yield the facts of a group's own blocks up to `until_ns`, and describe the journal in `scanned`."""
    for span in spans:
        wanted = span.until(until_ns)
        for part in split_at_settings(wanted):
            scanned.last_index, scanned.last_ns = part.log_indexes.item(-1), part.timestamps_ns.item(-1)
            if scanned.is_own:
                is_tail = scanned.last_index > group.log_index
                yield from extract_facts(part, group.group, len(scanned.cutovers), is_tail=is_tail)
            _note_settings(scanned, group.group, part)
        if len(wanted) < len(span):
            return


def _note_settings(scanned: _ScannedGroup, group: int, part: BlockSpan) -> None:
    """Follow the changes of the settings in one of the parts that `split_at_settings` yields."""
    for payload in part.extras(part.kinds == RecordKind.SETTINGS):
        scanned.settings = decode_settings(payload) if payload else scanned.settings
    for _, change in list_settings_changes(part):
        if scanned.settings is not None:
            known_values = dict(_list_agreed_values(scanned.settings))
            scanned.settings = apply_settings_change(scanned.settings, change) or scanned.settings
            for key, value in _list_agreed_values(scanned.settings):
                if key not in known_values:
                    scanned.agreed_values[key] = value, scanned.last_index
        if isinstance(change, BecomeCluster):
            scanned.restore_indexes[change.cluster_id] = scanned.last_index
        elif isinstance(change, MoveSlots):
            scanned.cutovers[change.cut.group] = _LoggedCutover(
                change.cut.source, scanned.last_index, part.last_header.hash
            )
            if change.cut.group == group:
                scanned.is_own, scanned.cutover_index = True, scanned.last_index


def _list_agreed_values(settings: Settings) -> Iterator[tuple[tuple[str, int], object]]:
    """Yield the settings that must have one value in all groups, each under a key that is never used again."""
    yield from ((("ledger", ledger.ledger), ledger) for ledger in settings.ledgers)
    yield from ((("day", number), day) for number, day in enumerate(settings.days.closed))
    yield ("roles", settings.roles.version), settings.roles
    yield ("calendar", settings.days.calendar.version), settings.days.calendar
    yield ("chart", settings.books.chart.version), settings.books.chart
    yield ("lock", settings.books.lock.version), settings.books.lock


def _match_settings(groups: Mapping[int, _ScannedGroup], manifest: ArchiveManifest) -> Dependencies:
    """Return dependencies that end a tail before a setting for which another group has committed a different value.

    A setting that a group is merely missing needs no dependency, because `plan_settings_changes` adds it.
    """
    logged = [
        (group.group, index, key, value, index > group.log_index)
        for group in manifest.groups
        for key, (value, index) in groups[group.group].agreed_values.items()
    ]
    committed_values = {key: value for _, _, key, value, is_tail in logged if not is_tail}
    overruled = [
        (number, index, number, MISSING)
        for number, index, key, value, is_tail in logged
        if is_tail and committed_values.get(key, value) != value
    ]
    return np.array(overruled, DEPENDENCY)


def _match_cutovers(groups: Mapping[int, _ScannedGroup], unanswered_indexes: Mapping[int, int]) -> Dependencies:
    """Return the dependencies that make each cutover take effect in all groups or in none.

    The source group's record needs the other groups' records, because only those show that their transactions under the
    old placement have finished. The new group exists only if the source group has the very block that it copied.
    """
    dependencies = list[tuple[int, int, int, int]]()
    for number, group in groups.items():
        serving_groups = {other for other, scanned in groups.items() if scanned.is_own and not scanned.cutover_index}
        for new_group, (source, index, block_hash) in group.cutovers.items():
            original = groups[source].cutovers.get(new_group) if source in groups else None
            is_kept = original is not None and (number != new_group or original.hash == block_hash)
            if index >= group.cutover_index:
                dependencies.append((number, index, source, original.log_index if original and is_kept else MISSING))
            if number == source:
                dependencies.append((number, index, new_group, index))
                for other in serving_groups & groups.keys():
                    copy = groups[other].cutovers.get(new_group)
                    dependencies.append((number, index, other, copy.log_index if copy else unanswered_indexes[other]))
            serving_groups.add(new_group)
    return np.array(dependencies, DEPENDENCY)


def _settle_ends(groups: Mapping[int, _ScannedGroup], dependencies: Iterable[Dependencies]) -> Indexes:
    """Return the last log index of each group that needs no later record of another group, indexed by group.

    `dependencies` is iterated until no end changes. The records before an earlier restore are always kept, because the
    cluster has started with them.
    """
    ends, first_indexes = np.zeros(GROUPS_MAX + 1, np.int64), np.zeros(GROUPS_MAX + 1, np.int64)
    cluster_ids = set.intersection(*(set(group.restore_indexes) for group in groups.values() if group.is_own))
    for number, group in groups.items():
        if group.is_own:
            ends[number] = group.last_index
            first_indexes[number] = max((group.restore_indexes[cluster_id] for cluster_id in cluster_ids), default=0)
    while True:
        previous_ends = ends.copy()
        for part in dependencies:
            unmet = part[part["needed_index"] > ends[part["source"]]]
            unmet = unmet[unmet["log_index"] > first_indexes[unmet["group"]]]
            np.minimum.at(ends, unmet["group"], unmet["log_index"] - 1)
        if (ends == previous_ends).all():
            return ends


def _list_decisions(decisions: Facts, commits: Facts) -> Facts:
    """Return the decisions that are present with the log indexes of their commits, with dtype `_DECISION`."""
    table = np.empty(len(decisions), _DECISION)
    for name in ("id", "amount", "participant", "coordinator", "log_index"):
        table[name] = decisions[name]
    table["commit_index"] = commits["log_index"]
    present: Facts = table[decisions["log_index"] != MISSING]
    return present


def _find_open_decisions(decisions: Iterable[Facts], ends: Indexes) -> Iterator[OpenDecision]:
    for part in decisions:
        is_open = (part["log_index"] <= ends[part["coordinator"]]) & (part["commit_index"] > ends[part["participant"]])
        for leg in part[is_open]:
            yield OpenDecision(
                int(leg["participant"]), int(leg["coordinator"]), leg["id"].tobytes(), leg["amount"].tobytes()
            )
