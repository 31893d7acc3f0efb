"""Generates an imported history, and builds a cluster's first data folders from it with the real importer."""

import csv
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from unittest import mock

import msgspec

from chaos.generator.flows import Flow, FlowGenerator
from chaos.generator.operations import Leg, Opening, build_request, legs_of, parse_metadata
from engine.config import initial_settings
from engine.core.settings import ChainRouting
from operations.common.cluster_file import ClusterShape
from operations.common.values import format_amount, format_timestamp
from operations.history_import.importer import open_import
from operations.history_import.mapping import FileKind, read_layouts
from operations.history_import.reading import ImportFiles
from postingengine import AMOUNT_ALL, Flag, Kind
from tests.checker.lifecycle.deployment import Deployment
from tests.checker.model import NS, Item, LedgerModel
from tests.checker.scenario import Command, Import
from tests.equality.cluster import LEDGERS
from tests.equality.play import code_of, day_ns, id_of

IMPORTED_DAYS = 4
"""The imported history starts this many days before the cluster."""
DRAWN_TRANSFERS = 10


class ImportingGenerator(FlowGenerator):
    """Starts a history with an import, and later retries, refunds and settles the imported transfers."""

    def generate_history(self, flow_count: int) -> Iterator[Command]:
        transfers, rng = self.transfers, self._rng
        openings, self._imported = list(transfers.accounts.values()), list[Leg]()
        yield from openings
        for _ in range(DRAWN_TRANSFERS):
            draw, kind = (
                rng.choice((transfers.deposit, transfers.spend)),
                rng.choice((Kind.POST,) * 3 + (Kind.RESERVE,)),
            )
            leg = draw(rng.choice(transfers.hot), kind, other=rng.choice(transfers.plain[:2]))
            if self._imported and rng.random() < 0.3:
                leg = transfers.settle(rng.choice(self._imported))
            leg = replace(leg, ref="", timeout=0, flags=leg.flags & Flag.FORCE)
            if _try_import(transfers.ledger, (leg,)):
                self._imported.append(leg)
                transfers.note_sent(build_request(leg))
                yield build_request(leg)
        yield Import()
        yield from (operation for operation in super().generate_history(flow_count) if operation not in openings)

    def draw_flow(self) -> Flow:
        if self._imported and self.transfers.avoided_group is None:
            leg = self._rng.choice(self._imported)
            yield build_request(leg if self._rng.random() < 0.3 else self.transfers.settle(leg))
        yield from super().draw_flow()


def _fits_in_file(item: Item) -> bool:
    if isinstance(item, Opening):
        controls = item.frozen, item.most, item.most_in, item.debit_block, item.credit_block, item.balance_max != ""
        return not any(controls)
    leg = item[0]
    has_other_fields = leg.ref or leg.timeout or leg.flags & ~Flag.FORCE or leg.amount == AMOUNT_ALL
    return leg.kind in (Kind.POST, Kind.RESERVE, Kind.REVERSE) and not has_other_fields


def _try_import(model: LedgerModel, item: Item) -> bool:
    """Apply an item to the model if the importer must accept it, and return whether it must."""
    snapshot = model.take_snapshot()
    if not (is_accepted := _fits_in_file(item) and model.apply(item).took_effect):
        model.restore(snapshot)
    return is_accepted


def select_imported(history: Sequence[Command]) -> dict[Item, int]:
    """Return the booking time of each account and single transfer before `Import` that can be imported."""
    model, commands = LedgerModel(), history[: history.index(Import())] if Import() in history else ()
    items = [command for command in commands if isinstance(command, Opening)]
    items += [tuple(legs) for legs in map(legs_of, commands) if len(legs) == 1]
    items = [item for item in dict.fromkeys(items) if _try_import(model, item)]
    # The extra second keeps booking times apart from value dates.
    return {
        item: day_ns(-IMPORTED_DAYS) + (index * IMPORTED_DAYS * 86_400 // len(items) + 1) * NS
        for index, item in enumerate(items)
    }


def _describe_row(item: Item, time_ns: int) -> tuple[FileKind, dict[str, object]]:
    source = item if isinstance(item, Opening) else item[0]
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


def import_history(cluster: Deployment, times_ns: Mapping[Item, int], routing: ChainRouting) -> None:
    """Give the replicas of a cluster that has not started the data folders of an import."""
    tables, paths = dict[FileKind, list[dict[str, object]]](), dict[FileKind, list[Path]]()
    for kind, row in map(_describe_row, times_ns, times_ns.values()):
        tables.setdefault(kind, []).append(row)
    for kind, rows in tables.items():
        paths[kind] = [cluster.folder / f"{kind}.csv"]
        with paths[kind][0].open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, sorted(set().union(*rows)), delimiter=";")
            writer.writeheader()
            writer.writerows(rows)
    settings = msgspec.structs.replace(initial_settings(cluster.config), chain_routing=routing)
    shape = ClusterShape(groups=cluster.group_count, replicas=1)
    with (
        mock.patch("operations.history_import.importer.initial_settings", return_value=settings),
        mock.patch("operations.history_import.replicas.gc"),  # As in `import_books`.
        open_import(cluster.folder / "imported", LEDGERS, shape, print) as importer,
    ):
        importer.run(ImportFiles(paths, read_layouts(None)))
    cluster.copy_data([replicas["a"] for replicas in importer.layout.values()])
