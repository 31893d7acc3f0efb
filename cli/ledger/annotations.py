"""The commands `annotate` and `transfers redact`, which change a stored transfer without moving money."""

from collections.abc import Iterable
from shlex import quote

import click

from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.faults import Reason
from operations.common.annotations import explain_refusal
from operations.common.connection import Server, is_permission_denied, underlying_fault
from operations.common.output import json_option, print_json, print_table
from operations.common.values import format_timestamp, id_text
from operations.erasure.chain_legs import find_payment_copies
from operations.erasure.redactions import redact_transfers
from operations.options.common import ID, with_server
from operations.options.texts import build_pairs_option, format_metadata
from postingengine import AnnotationChange, InvalidItem, annotations
from postingengine.annotations import VERSION_MAX, decode_annotation_result, encode_annotation_changes
from postingengine.common.ids import new_id_bytes
from postingengine.v1.annotation_pb2 import AnnotationRevision
from postingengine.v1.posting_service_pb2 import GetChainRequest

_id_option = click.option(
    "--id", "change_id", type=ID, help="Idempotency key of this change, for retries. Defaults to a new id."
)
_version_option = click.option(
    "--expected-version",
    type=click.IntRange(0, VERSION_MAX),
    metavar="N",
    help="Refuse the change unless the transfer's annotations still have this version, which starts at 0.",
)


@click.command()
@click.argument("transfer", type=ID)
@build_pairs_option("--set", "pairs", "Pair to add or replace, such as dispute=open. May be repeated.")
@click.option("--remove", "keys", metavar="KEY", multiple=True, help="Key to remove. May be repeated.")
@_version_option
@_id_option
@json_option
@with_server
def annotate(
    server: Server,
    transfer: bytes,
    pairs: dict[str, str],
    keys: tuple[str, ...],
    expected_version: int | None,
    change_id: bytes | None,
    as_json: bool,
) -> None:
    """Set or remove the annotations of a stored transfer.

    Annotations are searchable pairs that you can change at any time, even in a closed day. Pairs that you do not name
    stay unchanged. `posting-engine transfer ID` shows each change with its caller and time.

    Example: `posting-engine annotate name:sale-1 --set dispute=open`
    """
    if not pairs and not keys:
        raise click.UsageError("there is nothing to change: pass --set or --remove")
    change = AnnotationChange(transfer, pairs, keys, expected_version, id=change_id or new_id_bytes())
    _submit(server, change, as_json=as_json)


@click.command()
@click.argument("transfer", type=ID)
@_version_option
@_id_option
@json_option
@with_server
def redact(
    server: Server, transfer: bytes, expected_version: int | None, change_id: bytes | None, as_json: bool
) -> None:
    """Remove a transfer's texts from all reads, permanently.

    The description, metadata and annotations disappear from lookups, statements, searches and events. The reference
    stays, and those texts are erased. The id of a payment or of a chain's first leg also covers the other legs,
    commits, releases and refunds that repeat its texts.

    Example: `posting-engine transfers redact name:sale-1`
    """
    change = AnnotationChange(transfer, expected_version=expected_version, redact=True, id=change_id or new_id_bytes())
    # The copies go first, because they can be recognized only while the transfer has its texts.
    if copies := _find_copies(server, transfer, expected_version):
        redact_transfers(server, reversed(copies))
    _submit(server, change, as_json=as_json)
    if copies and not as_json:
        click.echo(f"Also redacted: {len(copies)} of the payment's other legs, which repeated its texts.")


def _find_copies(server: Server, transfer: bytes, expected_version: int | None) -> list[bytes]:
    """Return the transfers that a redaction must cover too. It reports an unknown transfer or another version."""
    try:
        chain = server.call(server.posting.GetChain, GetChainRequest(id=transfer)).legs
        is_covered = chain[0].transfer.id == transfer and expected_version in (None, chain[0].annotations_version)
        return find_payment_copies(server, chain) if is_covered else []
    except EngineStopped as error:
        fault = underlying_fault(error)
        if is_permission_denied(error) or (fault is not None and fault.reason == Reason.TRANSFER_NOT_FOUND):
            return []
        raise


def _submit(server: Server, change: AnnotationChange, *, as_json: bool) -> None:
    """Send a change and print its outcome. Raises `EngineStopped` unless it was applied."""
    try:
        request = encode_annotation_changes([change])
    except InvalidItem as fault:
        raise click.UsageError(fault.message) from fault
    change_id = request.changes[0].id
    try:
        (response,) = server.call(server.posting.AnnotateTransfers, request).results
    except EngineStopped as error:
        if error.code is not ExitCode.UNREACHABLE:
            raise
        advice = f"The change may still take effect: repeat the command with --id {id_text(change_id)}"
        raise EngineStopped(error.code, f"{error}\n{advice}") from error
    result = decode_annotation_result(change_id, response)
    if as_json:
        fields = {"id": id_text(change_id), "outcome": result.outcome.name, "replayed": result.replayed}
        print_json(fields | {"version": result.version, "timestamp": format_timestamp(result.timestamp)})
    else:
        version = f", version {result.version}" if result.applied else ""
        click.echo(f"{id_text(change_id)}: {result.outcome.name}{version}{' (replayed)' if result.replayed else ''}")
    if not result.applied:
        raise EngineStopped(ExitCode.REFUSED, f"nothing was changed, because {explain_refusal(result)}")


def format_change(change: AnnotationRevision | annotations.AnnotationRevision) -> str:
    """Describe an annotation change. A change without contents belongs to a transfer that was redacted later."""
    if change.redact:
        return "redact"
    parts = {"set": format_metadata(change.set), "remove": " ".join(map(quote, change.remove))}
    return ", ".join(f"{verb} {text}" for verb, text in parts.items() if text) or "(redacted)"


def print_changes(changes: Iterable[AnnotationRevision]) -> None:
    """Print a table of a transfer's annotation changes."""
    rows = [
        (
            format_timestamp(change.timestamp),
            str(change.version),
            change.asked_by,
            id_text(change.id),
            format_change(change),
        )
        for change in changes
    ]
    print_table(["when", "version", "caller", "id", "change"], rows, numbers=["version"])


def change_to_json(change: AnnotationRevision) -> dict[str, object]:
    """Convert one change in a transfer's history to JSON output."""
    return {
        "id": id_text(change.id),
        "version": change.version,
        "timestamp": format_timestamp(change.timestamp),
        "asked_by": change.asked_by,
        "set": dict(sorted(change.set.items())),
        "remove": list(change.remove),
        "redact": change.redact,
    }
