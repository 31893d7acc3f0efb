"""Generates an imported history, and builds a cluster's first data folders from it with the real importer."""

import csv
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from unittest import mock

import msgspec

from chaos.generator.flows import Flow, FlowGenerator
from chaos.generator.operations import Chain, Leg, Opening, Update, build_request, legs_of, parse_metadata
from engine.config import initial_settings
from engine.core.settings import ChainRouting
from operations.common.cluster_file import ClusterShape
from operations.common.values import format_amount, format_timestamp
from operations.history_import.importer import open_import
from operations.history_import.mapping import FileKind, read_layouts
from operations.history_import.reading import ImportFiles
from postingengine import AMOUNT_ALL, Flag, Kind
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import NS, Item, LedgerModel
from tests.checker.scenario import Command, Import
from tests.equality.cluster import LEDGERS
from tests.equality.play import code_of, day_ns, id_of

IMPORTED_DAYS = 4
"""The imported history starts this many days before the cluster."""
DRAWN_TRANSFERS = 10
DRAWN_CHAINS = 4
STATE_PREFIX = "state-"
"""The start of the id of an update that stands for an imported state. The account's name follows it."""


class ImportingGenerator(FlowGenerator):
    """Starts a history with an import, and later retries, refunds and settles the imported transfers."""

    def generate_history(self, flow_count: int) -> Iterator[Command]:
        transfers, rng = self.transfers, self._rng
        openings, self._imported = list(transfers.accounts.values()), list[Chain]()
        yield from openings
        for _ in range(DRAWN_TRANSFERS):
            draw, kind = (
                rng.choice((transfers.deposit, transfers.spend)),
                rng.choice((Kind.POST,) * 3 + (Kind.RESERVE,)),
            )
            leg = draw(rng.choice(transfers.hot), kind, other=rng.choice(transfers.plain[:2]))
            if self._imported and rng.random() < 0.3:
                leg = transfers.settle(rng.choice(self._imported)[0])
            leg = replace(leg, ref="", timeout=0, flags=leg.flags & Flag.FORCE)
            yield from self._import((leg,))
        for _ in range(DRAWN_CHAINS):
            draws = (rng.choice((transfers.deposit, transfers.spend)) for _ in range(rng.randint(2, 4)))
            legs = (draw(rng.choice(transfers.hot), other=rng.choice(transfers.plain)) for draw in draws)
            yield from self._import(tuple(replace(leg, ref="", flags=leg.flags & Flag.FORCE) for leg in legs))
        opening = transfers.accounts[rng.choice(transfers.plain)]
        state = rng.choice(({"frozen": True}, {"debit_block": "order17"}, {"credit_block": "order18"}))
        update = Update(opening.name, STATE_PREFIX + opening.name, 1, opening.overdraft, ledger=opening.ledger, **state)
        if _fits_in_file(opening) and _try_import(transfers.ledger, update):
            if not update.frozen:  # An account with a block cannot be split.
                self._controlled_accounts.add(opening.name)
            yield update
        yield Import()
        yield from (operation for operation in super().generate_history(flow_count) if operation not in openings)

    def _import(self, chain: Chain) -> Iterator[Command]:
        if _try_import(self.transfers.ledger, chain):
            self._imported.append(chain)
            self.transfers.note_sent(build_request(*chain))
            yield build_request(*chain)

    def draw_flow(self) -> Flow:
        if self._imported and self.transfers.avoided_group is None:
            chain = self._rng.choice(self._imported)
            is_retry = self._rng.random() < 0.3
            yield build_request(*chain) if is_retry else build_request(self.transfers.settle(self._rng.choice(chain)))
        yield from super().draw_flow()


def _fits_in_file(item: Item) -> bool:
    if isinstance(item, Opening):
        controls = item.frozen, item.most, item.most_in, item.debit_block, item.credit_block, item.balance_max != ""
        return not any(controls)
    if isinstance(item, Update):
        return item.id.startswith(STATE_PREFIX) and not (item.label or item.meta or item.description)
    kinds = (Kind.POST,) if item[1:] else (Kind.POST, Kind.RESERVE, Kind.REVERSE)
    return not any(
        leg.kind not in kinds or leg.ref or leg.timeout or leg.flags & ~Flag.FORCE or leg.amount == AMOUNT_ALL
        for leg in item
    )


def _try_import(model: LedgerModel, item: Item) -> bool:
    """Apply an item to the model if the importer must accept it, and return whether it must."""
    snapshot = model.take_snapshot()
    if not (is_accepted := _fits_in_file(item) and model.apply(item).took_effect):
        model.restore(snapshot)
    return is_accepted


def select_imported(history: Sequence[Command]) -> dict[Item, int]:
    """Return the booking time of each account, chain and state before `Import` that can be imported."""
    model, commands = LedgerModel(), history[: history.index(Import())] if Import() in history else ()
    items = [command for command in commands if isinstance(command, Opening)]
    items += [tuple(legs) for legs in map(legs_of, commands) if legs]
    items += [command for command in commands if isinstance(command, Update)]
    items = [item for item in dict.fromkeys(items) if _try_import(model, item)]
    # The extra second keeps booking times apart from value dates.
    return {
        item: day_ns(-IMPORTED_DAYS) + (index * IMPORTED_DAYS * 86_400 // len(items) + 1) * NS
        for index, item in enumerate(items)
    }


def _describe_row(source: Opening | Leg, time_ns: int) -> tuple[FileKind, dict[str, object]]:
    ledger = LEDGERS[source.ledger - 1]
    row = {"date": format_timestamp(time_ns), "ledger": ledger.code, "description": source.description}
    row |= {f"metadata.{key}": value for key, value in parse_metadata(source.meta).items()}
    if isinstance(source, Opening):
        row |= {"id": id_of(source.name).hex(), "code": code_of(source.name), "name": source.label}
        row |= {"limit": source.limit, "overdraft": format_amount(source.overdraft, ledger.scale)}
        return FileKind.ACCOUNTS, row
    debit, credit = (source.credit, source.debit) if source.of else (source.debit, source.credit)
    names = {"id": source.id, "debit": debit, "credit": credit, "reverses": source.of}
    row |= {field: id_of(name).hex() for field, name in names.items() if name}
    row |= {"amount_minor": source.amount, "code": source.code, "reference": source.ref_text}
    row |= {"force": bool(source.flags), "value_date": format_timestamp(day_ns(source.day)) if source.day else ""}
    return FileKind.HOLDS if source.kind == Kind.RESERVE else FileKind.TRANSFERS, row


def import_history(
    cluster: Deployment | DisasterCluster, times_ns: Mapping[Item, int], routing: ChainRouting
) -> dict[Item, int]:
    """Give the replicas of a cluster that has not started the data folders of an import.

    Return the booking time of each state, which directly follows the last row.
    """
    tables, paths = dict[FileKind, list[dict[str, object]]](), dict[FileKind, list[Path]]()
    states = {item.name: item for item in times_ns if isinstance(item, Update)}
    for item, time_ns in times_ns.items():
        if isinstance(item, Opening):
            kind, row = _describe_row(item, time_ns)
            if state := states.get(item.name):
                row |= {
                    "status": "frozen" * state.frozen,
                    "debit_block": state.debit_block,
                    "credit_block": state.credit_block,
                }
            tables.setdefault(kind, []).append(row)
        for number, leg in enumerate(item, 1) if isinstance(item, tuple) else ():
            kind, row = _describe_row(leg, time_ns)
            if kind is FileKind.TRANSFERS:  # A file of holds has no such field, and the import refuses unknown flags.
                row["linked"] = number < len(item)
            tables.setdefault(kind, []).append(row)
    update_ids = {id_of(name): id_of(state.id) for name, state in states.items()}
    for kind, rows in tables.items():
        paths[kind] = [cluster.folder / f"{kind}.csv"]
        with paths[kind][0].open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, sorted(set().union(*rows)), delimiter=";")
            writer.writeheader()
            writer.writerows(rows)
    settings = msgspec.structs.replace(initial_settings(cluster.config), chain_routing=routing)
    shape = ClusterShape(groups=cluster.group_count, replicas=1, unique_ids=settings.unique_ids)
    with (
        mock.patch("operations.history_import.importer.initial_settings", return_value=settings),
        mock.patch("operations.history_import.accounts.derive_update_id", lambda account, _: update_ids[account]),
        mock.patch("operations.history_import.replicas.gc"),  # As in `import_books`.
        open_import(cluster.folder / "imported", LEDGERS, shape, print) as importer,
    ):
        summary = importer.run(ImportFiles(paths, read_layouts(None)))
    cluster.copy_data([replicas["a"] for replicas in importer.layout.values()])
    return {state: time_ns for time_ns, state in enumerate(states.values(), summary.free_ns - len(states))}
