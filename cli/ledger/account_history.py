"""The `accounts history` command, which shows who changed an account and when."""

import click

from operations.common.account_changes import describe_changes, list_changes
from operations.common.connection import Server, mark_last_entry, read_pages, take_first, warn_truncated
from operations.common.output import json_option, print_json, print_table
from operations.common.values import format_timestamp, id_text
from operations.options.common import ID, limit_option, with_server
from postingengine import AccountRevision, as_id
from postingengine.account_history import decode_revision
from postingengine.v1.history_pb2 import ListAccountChangesRequest


@click.command()
@click.argument("account", type=ID)
@click.option("--newest", is_flag=True, help="List the newest changes first.")
@limit_option("changes")
@json_option
@with_server
def history(server: Server, account: bytes, newest: bool, limit: int, as_json: bool) -> None:
    """Show who changed an account and when.

    The list has the creation and each update that took effect. With --json, the amounts in `changes` are decimal texts
    in major units. `posting-engine transfers --account ACCOUNT --only-refusals` lists the declined payments.

    Example: `posting-engine accounts history name:alice`
    """
    request = ListAccountChangesRequest(account=account, newest_first=newest)
    pages = read_pages(server, server.posting.ListAccountChanges, request, limit)
    revisions, more_follow = take_first(limit, (decode_revision(change) for page in pages for change in page.changes))
    scale = server.scale(int(revisions[0].request.ledger)) if revisions else 0
    if as_json:
        entries = [_revision_to_json(revision, scale) for revision in revisions]
        print_json(mark_last_entry(entries, more_follow=more_follow))
    else:
        rows = [_format_revision_row(revision, scale) for revision in revisions]
        print_table(("version", "time", "caller", "changes"), rows, numbers=["version"])
    if more_follow:
        warn_truncated(limit)


def _format_revision_row(revision: AccountRevision, scale: int) -> tuple[str, ...]:
    changes = "; ".join(describe_changes(revision, scale))
    return str(revision.version), format_timestamp(revision.timestamp), revision.asked_by, changes


def _revision_to_json(revision: AccountRevision, scale: int) -> dict[str, object]:
    return {
        "version": revision.version,
        "id": id_text(as_id(revision.request.id)),
        "timestamp": format_timestamp(revision.timestamp),
        "asked_by": revision.asked_by,
        "changes": list_changes(revision, scale),
    }
