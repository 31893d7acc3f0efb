"""Encodes an event as a CloudEvents JSON envelope, with the event's API fields as `data`."""

import json
from collections.abc import Callable
from typing import Any, Final

from engine.core.formats.texts import REDACTED_TEXT
from operations.common.event_stream import ACCOUNT_EVENT_KINDS, get_event_subject
from operations.common.values import format_amount as format_decimal
from operations.common.values import format_timestamp, id_text
from postingengine import AMOUNT_ALL, NO_LIMIT, AccountFlag, Event, EventKind, Flag, Ledger, Proposal
from postingengine.account_settings import list_changed_controls
from postingengine.common.account_settings import CONTROLS
from postingengine.common.event_cursors import CLUSTER_ID_PREFIX_LENGTH
from postingengine.common.ids import NO_ID

CONTENT_TYPE: Final = "application/cloudevents+json; charset=utf-8"
SOURCE_PREFIX: Final = "/posting-engine/"


def format_event_id(event: Event, cluster: str) -> str:
    """Return the permanent id of the event's envelope, which stays the same through redeliveries and restores.

    The id names the cluster that logged the event, because a restored cluster has other events at the same positions.
    `cluster` is the current cluster's id, which stands in if the event names no cluster.
    """
    number = event.position if event.entry is None else f"entry-{event.entry.sequence}"
    return f"{(event.cluster_id or cluster)[:CLUSTER_ID_PREFIX_LENGTH]}-{event.group}-{number}"


def encode_envelope(event: Event, cluster: str, ledger: Ledger | None) -> bytes:
    """Return the event's JSON envelope, which is the same bytes for every delivery until a redaction.

    Its `subject` is the transfer or account id. `ledger` is None if the event has no ledger or an unknown one.
    """
    fields: dict[str, Any] = {
        "specversion": "1.0",
        "id": format_event_id(event, cluster),
        "source": SOURCE_PREFIX + (event.cluster_id or cluster),
        "type": f"postingengine.v1.{event.kind.name.lower()}",
        "subject": id_text(get_event_subject(event)),
        "time": f"{event.booked_at:%Y-%m-%dT%H:%M:%S.%fZ}",
        "datacontenttype": "application/json",
        "data": _add_units(build_event_data(event), event, ledger),
    }
    if event.kind is EventKind.SETTINGS:
        del fields["subject"]
    if event.entry is not None:
        fields |= {"type": f"postingengine.v1.entry.{event.kind.name.lower()}", "subject": id_text(event.entry.account)}
    return _encode_json(fields)


def encode_proposal_envelope(id: str, proposal: Proposal, kind: str, cluster: str, *, is_end: bool) -> bytes:
    """Return the JSON envelope for the creation or the end of a proposal. It contains no text that can be erased."""
    data: dict[str, object] = {"id": id_text(proposal.id), "kind": proposal.kind, "proposer": proposal.proposer}
    data |= {"proposed_at": format_timestamp(proposal.proposed_at), "expires_at": format_timestamp(proposal.expires_at)}
    if is_end:
        decided_at = format_timestamp(proposal.decided_at) if proposal.decider else None
        data |= {"decider": proposal.decider or None, "decided_at": decided_at, "outcomes": proposal.outcomes}
    fields = {
        "specversion": "1.0",
        "id": id,
        "source": SOURCE_PREFIX + cluster,
        "type": f"postingengine.v1.proposal.{kind}",
        "subject": data["id"],
        "datacontenttype": "application/json",
    }
    return _encode_json(fields | {"data": data})


def _add_units(data: dict[str, Any], event: Event, ledger: Ledger | None) -> dict[str, Any]:
    """Add the ledger's code and scale to an event's `data`, and its amounts in major units."""

    def format_major(units: int) -> str | None:
        return None if ledger is None or units == AMOUNT_ALL else format_decimal(units, ledger.scale)

    if "ledger" in data:
        data |= {"ledger_code": ledger and ledger.code, "scale": ledger and ledger.scale}
    if "amount" in data:
        data["amount_decimal"] = format_major(event.amount)
    if event.entry is not None:
        data["entry"]["change_decimal"] = format_major(event.entry.change)
    return data


def _encode_json(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()


def hide_envelope_texts(body: bytes, redaction: Event) -> bytes:
    """Return a stored envelope as the engine would deliver its event after `redaction`.

    The envelope of another account or transfer is returned unchanged.
    """
    fields = json.loads(body)
    data, subject = fields["data"], id_text(get_event_subject(redaction))
    hidden = dict(data)
    if redaction.kind is EventKind.REDACT:
        transfer = data.get("followed" if "annotation" in data else "id")
        key = transfer, data.get("debit_account"), data.get("credit_account")
        if key != (subject, id_text(redaction.debit), id_text(redaction.credit)):
            return body
        if "annotation" in data:
            return _encode_json(
                fields | {"data": data | {"annotation": data["annotation"] | {"set": {}, "remove": []}}}
            )
        hidden["description"] = None
        hidden.pop("metadata", None)
    elif data.get("account") == subject:
        description = "description" if data["kind"] == EventKind.CREATE_ACCOUNT.name else "new_description"
        names = description, *(setting.name for setting in CONTROLS if not setting.is_amount)
        hidden |= {name: REDACTED_TEXT for name in names if data.get(name)}
        hidden |= {"metadata": {"redacted": REDACTED_TEXT}} if data.get("metadata") else {}
    return body if hidden == data else _encode_json(fields | {"data": hidden | {"redacted": True}})


def parse_kind_and_subject(body: bytes) -> tuple[str, str]:
    """Return an envelope's event kind and subject. The subject is a transfer id, an account id or an empty string."""
    fields = json.loads(body)
    return fields["type"].rpartition(".")[2], fields.get("subject", "")


def build_event_data(event: Event) -> dict[str, object]:
    """Return the `data` fields for the event's kind, with amounts in minor units.

    Numbers that can exceed 2^53 are strings, because JavaScript would round them. `requested` is null if the caller
    requested the whole remaining amount.
    """
    fields: dict[str, object] = {"kind": event.kind.name}
    if event.kind is not EventKind.SETTINGS:
        fields |= {"ledger": event.ledger, "code": event.code, "outcome": event.outcome.name, "flags": event.flags}
        fields |= {"flag_names": list_event_flags(event)}
        fields |= {"reference": _format_optional_id(event.reference), "asked_by": event.asked_by}
        fields |= {"reference_text": event.reference.text or None, "description": event.description or None}
        fields |= get_metadata_fields(event) | ({"redacted": True} if event.redacted else {})
        if event.kind in ACCOUNT_EVENT_KINDS:
            fields |= {"account": id_text(event.account), "overdraft_limit": str(event.amount)}
            for side, limits in get_changed_limits(event).items():
                fields[side] = {name: None if limit is None else str(limit) for name, limit in limits.items()}
            fields |= get_changed_controls(event, str) | ({"owner": event.owner} if event.owner else {})
        else:
            fields |= {
                "id": id_text(event.id),
                "debit_account": id_text(event.debit),
                "credit_account": id_text(event.credit),
                "amount": str(event.amount),
                "requested": None if event.requested == AMOUNT_ALL else str(event.requested),
                "followed": _format_optional_id(event.followed),
                "request_id": _format_optional_id(event.request_id or NO_ID),
                "payment_id": _format_optional_id(event.payment_id or NO_ID),
                "leg": event.leg,
                "effective_at": format_timestamp(event.effective_at),
            }
            fields |= {name: str(balance) for name, balance in get_event_balances(event).items()}
            fields |= get_entry_fields(event, str) | get_annotation_fields(event)
    fields |= {"timestamp": str(event.timestamp), "group": event.group, "position": str(event.position)}
    return fields | {"event_id": event.event_id}


def list_event_flags(event: Event) -> list[str]:
    """Return the names of the flags of an event's transfer or account, such as FORCE."""
    flags = AccountFlag(event.flags) if event.kind in ACCOUNT_EVENT_KINDS else Flag(event.flags)
    return [str(flag.name) for flag in flags]


def get_metadata_fields(event: Event) -> dict[str, object]:
    """Return an event's `metadata`, and the `new_description` of an account update, each only if the event sets it.

    The metadata of an update that removes all pairs is an empty object.
    """
    fields: dict[str, object] = {"metadata": dict(event.metadata)} if event.metadata or event.replaces_metadata else {}
    return fields if event.new_description is None else fields | {"new_description": event.new_description}


def get_annotation_fields(event: Event) -> dict[str, object]:
    """Return the field `annotation` if the event changes a transfer's annotations."""
    if (change := event.annotation) is None:
        return {}
    return {"annotation": {"version": change.version, "set": dict(change.set), "remove": list(change.remove)}}


def get_entry_fields(event: Event, format_number: Callable[[int], object] = int) -> dict[str, object]:
    """Return the field `entry` if the event comes from a stream of entries."""
    if (entry := event.entry) is None:
        return {}
    accounts = {"account": id_text(entry.account), "counterparty": id_text(entry.counterparty), "side": entry.side.name}
    return {"entry": {**accounts, "change": format_number(entry.change), "sequence": format_number(entry.sequence)}}


def get_event_balances(event: Event) -> dict[str, int]:
    """Return the balances of both accounts after the event, if the reader requested balances."""
    balances = {"debit_balance": event.debit_balance, "credit_balance": event.credit_balance}
    return {name: value for name, value in balances.items() if value is not None}


def get_changed_limits(event: Event) -> dict[str, dict[str, int | None]]:
    """Return the velocity limits that an account event sets, under the keys `debit_limits` and `credit_limits`.

    None marks a removed limit.
    """
    sides = {"debit_limits": event.debit_limits, "credit_limits": event.credit_limits}
    return {
        side: {
            name: None if limit == NO_LIMIT else limit for name, limit in limits._asdict().items() if limit is not None
        }
        for side, limits in sides.items()
        if limits is not None
    }


def get_changed_controls(event: Event, format_amount: Callable[[int], object] = int) -> dict[str, object]:
    """Return the blocks and other controls that an account event sets. None marks a lifted block or removed maximum."""
    if (controls := event.controls) is None:
        return {}
    fields = list_changed_controls(controls, format_amount)
    if controls.added_balance_limit:
        fields["added_balance_limit"] = controls.added_balance_limit.name
    return fields | {"redacted": True} if controls.redacted else fields


def _format_optional_id(value: bytes) -> str | None:
    return None if value == NO_ID else id_text(value)
