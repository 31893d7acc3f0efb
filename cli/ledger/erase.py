"""The command `erase`, which redacts a customer's closed accounts and every transfer that touches them."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import batched
from pathlib import Path
from typing import Final, NamedTuple

import click

from apps.matching.lines import is_hashed_id
from apps.matching.session.linked_lines import find_linked_lines
from engine.exit_codes import EngineStopped, ExitCode, require
from operations.common.account_names import format_typed_id
from operations.common.cluster_reader import AllGroupsServer, build_cluster_reader
from operations.common.connection import Server, read_pages
from operations.common.output import json_option, print_json, print_table
from operations.common.target import ClusterTarget
from operations.common.values import id_text
from operations.erasure.chain_legs import find_other_legs
from operations.erasure.confirmation import wait_for_destroyed_keys
from operations.erasure.other_copies import OtherCopy, list_other_copies
from operations.erasure.redactions import redact_transfers
from operations.history_import.work_folder import delete_batches, list_batches
from operations.options.common import ID, server_options
from postingengine import AccountFlag, AccountState, Client, Fault
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, ListAccountChangesRequest
from postingengine.v1.posting_service_pb2 import GetTransfersRequest
from postingengine.v1.transfer_pb2 import StoredTransfer

PAGE_TRANSFERS: Final = 4000
LISTED_LEGS_MAX: Final = 10
_ROWS: Final = {
    "accounts": "accounts",
    "transfers": "transfers with texts",
    "chain_legs": "other legs that repeat those texts",
    "statement_lines": "bank statement lines",
    "import_batches": "working copies of imports",
}
_REMAINS: Final = {
    "account_changes": "account changes have texts that were stored without encryption",
    "transfers": "transfers or lines have texts that were stored without encryption",
}


class _Transfers:
    """The transfers of a customer, and those among them that still have a text."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.ids, self.accounts, self.to_redact = set[bytes](), set[bytes](), dict[bytes, None]()
        self.chained_ids = list[bytes]()
        """The legs of chains that have a description or metadata, or may have had them."""

    def add(self, transfers: Iterable[StoredTransfer]) -> int:
        """Add stored transfers, and return how many of the new ones must be redacted."""
        count = len(self.to_redact)
        for stored in transfers:
            if (transfer := stored.transfer).id in self.ids:
                continue
            self.ids.add(transfer.id)
            self.accounts.update((transfer.debit_account, transfer.credit_account))
            if transfer.description or transfer.metadata or self._has_annotations(stored):
                self.to_redact[transfer.id] = None
            if stored.chain_state and (transfer.description or transfer.metadata or stored.redacted):
                self.chained_ids.append(transfer.id)
        return len(self.to_redact) - count

    def _has_annotations(self, stored: StoredTransfer) -> bool:
        """Return whether a transfer's annotations have changed since its last redaction, which counts as a version."""
        if stored.annotations or not stored.redacted or stored.annotations_version == 1:
            return stored.annotations_version > stored.redacted
        # After a redaction by the owners, the bank may have set a pair and removed it again.
        request = GetTransferHistoryRequest(id=stored.transfer.id)
        changes = self._server.call(self._server.posting.GetTransferHistory, request).annotation_changes
        return not (changes and changes[-1].redact)


class _Report(NamedTuple):
    """What an erasure has changed or would change, and what it leaves."""

    counts: dict[str, int | None]
    only_hidden: dict[str, int | None]
    hash_count: int | None
    """The number of redacted transfers and statement lines that keep a hash of their texts or annotations."""
    kept_legs: list[bytes]
    """The legs that carry the customer's money between other accounts, and have texts of their own."""
    other_copies: list[OtherCopy]


@click.command()
@click.argument("accounts", metavar="ACCOUNT...", nargs=-1, required=True, type=ID)
@click.option("--dry-run", is_flag=True, help="Count what would be erased, and change nothing. Accounts may be open.")
@click.option("--no-wait", is_flag=True, help="Return before the keys are destroyed. A backup could still copy them.")
@json_option
@server_options
def erase(target: ClusterTarget, accounts: tuple[bytes, ...], dry_run: bool, no_wait: bool, as_json: bool) -> None:
    """Erase the texts of a customer, permanently.

    This redacts the customer's closed accounts, every posted or refused transfer that touches them, the other legs of
    their payments that repeat those texts, and the bank statement lines that `match` links to those transfers. It then
    waits until the replicas have destroyed the keys. Without --server, it also deletes the working copies that
    `import history` has left in the cluster's folder. Ids, references and amounts stay. The command names the archives
    and subscriptions that it cannot reach. After an interruption, run it again.

    Example: `posting-engine erase key:c-1041~wallet key:c-1041~savings --dry-run`
    """
    with target.connect(AllGroupsServer) as server, server.build_client() as client:
        build_cluster_reader(server).require_all_groups()
        try:
            report = _erase(server, client, list(dict.fromkeys(accounts)), is_dry_run=dry_run)
        except Fault as fault:
            raise EngineStopped(ExitCode.FAILED, f"{fault.message}; run the command again") from fault
        batch_count = None if target.server else _delete_import_batches(target.folder, is_dry_run=dry_run)
        report.counts["import_batches"] = batch_count
        unconfirmed = None if dry_run or no_wait else wait_for_destroyed_keys(server)
        report.other_copies.extend(
            list_other_copies(server.call(server.admin.DescribeCluster, DescribeClusterRequest()))
        )
    if as_json:
        print_json(
            {
                "dry_run": dry_run,
                "erased": report.counts,
                "only_hidden": report.only_hidden,
                "rows_with_text_hashes": report.hash_count,
                "out_of_reach": [copy._asdict() for copy in report.other_copies],
                "kept_legs": list(map(id_text, report.kept_legs)),
                "unconfirmed_replicas": unconfirmed,
            }
        )
    else:
        _print_report(report, unconfirmed, is_dry_run=dry_run)


def _print_report(report: _Report, unconfirmed: list[str] | None, *, is_dry_run: bool) -> None:
    rows = [(_ROWS[name], "not checked" if count is None else str(count)) for name, count in report.counts.items()]
    print_table(["would erase" if is_dry_run else "erased", "count"], rows, numbers=["count"])
    if report.counts["import_batches"] is None:
        click.echo("If you have used `import history`, run this command again with --folder instead of --server.")
    for name, count in report.only_hidden.items():
        if count:
            click.echo(f"Hidden, but not erased: {count} {_REMAINS[name]}.")
    if report.hash_count:
        click.echo(
            f"{report.hash_count} rows keep a hash of their texts, which confirms an exact guess. They were stored "
            "before release 0.6.0, by an import or in a bulk request."
        )
    if legs := report.kept_legs:
        ids = ", ".join(map(id_text, legs[:LISTED_LEGS_MAX])) + (", ..." if len(legs) > LISTED_LEGS_MAX else "")
        click.echo(f"Other legs of the customer's payments have texts of their own, which stay ({len(legs)}): {ids}")
        click.echo("If one of them holds personal data, erase it with `posting-engine transfers redact TRANSFER`.")
    if is_dry_run:
        click.echo("Nothing was changed. The real run also reports the transfers whose texts it can only hide.")
    elif unconfirmed is None:
        click.echo("The replicas destroy the keys within a minute. An earlier backup still copies them.")
    else:
        for name in unconfirmed:
            click.echo(f"Not confirmed by {name}, which destroys its keys after it has caught up.")
        click.echo("The replicas have destroyed the keys. An archive loses its copies with its next backup.")
    if report.other_copies:
        click.echo("This command cannot reach these places:")
    for copy in report.other_copies:
        click.echo(f"  {copy.advice}")


def _erase(server: Server, client: Client, ids: Sequence[bytes], *, is_dry_run: bool) -> _Report:
    """Redact the other legs, the transfers and then the accounts, so that a second run finds whatever is left."""
    accounts, transfers = _read_accounts(client, ids, must_be_closed=not is_dry_run), _Transfers(server)
    transfer_count = sum(transfers.add(_list_transfers(server, id)) for id in ids)
    copies, kept_legs = find_other_legs(server, transfers.chained_ids, set(ids))
    lines = list(find_linked_lines(server, client, transfers.accounts, transfers.ids))
    counts: dict[str, int | None] = {
        "accounts": sum(not account.redacted for account in accounts),
        "transfers": transfer_count,
        "chain_legs": len(copies),
        "statement_lines": transfers.add(_read_transfers(server, lines)),
    }
    change_count = sum(_count_permanent_changes(server, id) for id in ids)
    # Later legs go first, because a second run finds them only through an earlier leg that still has its texts.
    traces = None if is_dry_run else redact_transfers(server, reversed(copies), transfers.to_redact)
    only_hidden = {"account_changes": change_count, "transfers": None if traces is None else traces.plain_texts}
    for account in accounts:
        if not (is_dry_run or account.redacted):
            result = client.update_account(account.changed(closed=True, redact=True))
            message = (
                f"account {format_typed_id(account.id)} was not redacted ({result.outcome.name}): run the command again"
            )
            require(result.posted, ExitCode.REFUSED, message)
    hashed_lines = transfers.to_redact.keys() & filter(is_hashed_id, lines)
    return _Report(
        counts, only_hidden, None if traces is None else len(traces.hashed_ids | hashed_lines), kept_legs, []
    )


def _read_accounts(client: Client, ids: Sequence[bytes], *, must_be_closed: bool) -> list[AccountState]:
    accounts = list[AccountState]()
    for id, account in zip(ids, client.accounts(ids), strict=True):
        if account is None:
            raise EngineStopped(ExitCode.REFUSED, f"no account has the id {format_typed_id(id)}, so nothing was erased")
        advice = f"close it with `posting-engine accounts update {id_text(id)} --close`"
        require(
            AccountFlag.CLOSED in account.flags or not must_be_closed,
            ExitCode.REFUSED,
            f"account {format_typed_id(id)} is open, so nothing was erased: {advice}",
        )
        accounts.append(account)
    return accounts


def _list_transfers(server: Server, account: bytes) -> Iterator[StoredTransfer]:
    request = ListTransfersRequest(account=account, with_refusals=True, page_size=PAGE_TRANSFERS)
    return (stored for page in read_pages(server, server.posting.ListTransfers, request) for stored in page.transfers)


def _read_transfers(server: Server, ids: Iterable[bytes]) -> Iterator[StoredTransfer]:
    for part in batched(ids, PAGE_TRANSFERS, strict=False):
        results = server.call(server.posting.GetTransfers, GetTransfersRequest(ids=part)).transfers
        for id, result in zip(part, results, strict=True):
            if not result.HasField("stored"):
                raise server.build_item_error(f"statement line {id_text(id)}", result.fault)
            yield result.stored


def _count_permanent_changes(server: Server, account: bytes) -> int:
    pages = read_pages(server, server.posting.ListAccountChanges, ListAccountChangesRequest(account=account))
    return sum(change.has_permanent_texts for page in pages for change in page.changes)


def _delete_import_batches(folder: Path, *, is_dry_run: bool) -> int:
    count = len(list_batches(folder))
    if count and not is_dry_run:
        delete_batches(folder)
    return count
