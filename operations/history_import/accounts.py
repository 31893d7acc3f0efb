"""Brings each imported account to the state that the latest file gives it.

An account is always created open, because its history must pass the ledger rules. A run therefore ends with *closing
updates*, which set the states and the changed fields. If a run has transfers for an account that an earlier run froze
or blocked, or whose overdraft has risen, it starts with an *opening update* that lets those transfers pass.

No update can change an account's code, reference or opening time, remove its limit, or reopen it. Such a change, or
another owner, makes the run write the whole history again, with a new creation of that account.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from engine.core.formats.record_objects import NO_ID, unpack
from engine.core.formats.records import RECORD_BYTES, TIMESTAMP, Kind, Words, as_records
from engine.core.formats.texts import ResolvedReference, encode_texts, resolve_reference
from engine.host.paths import exists
from engine.messages.account_codec import AccountCommands, encode_accounts, encode_updates
from operations.history_import.mapping import METADATA_PREFIX
from operations.history_import.rows import OPEN_STATE, AccountState, EncodedRows
from operations.history_import.spool import BatchFiles, read_sections, write_sections
from postingengine.common.amounts import uint128
from postingengine.common.id_bytes import ID_BYTES
from postingengine.common.ids import custom
from postingengine.v1.account_pb2 import Account, AccountUpdate

_UPDATE_HASH_PREFIX: Final = b"posting-engine imported account update\0"


class AccountFields(msgspec.Struct, frozen=True, gc=False):
    """All that a file says about an account. The names are those of the file's fields."""

    ledger: int
    code: int
    limit: int
    overdraft: int
    opened_at: int
    reference: bytes
    description: str
    metadata: dict[str, str]
    name: str
    status: str
    debit_block: str
    credit_block: str
    owner: str = ""


class _History(msgspec.Struct, gc=False):
    """An account that has a state, or that has changed since its creation."""

    fields: AccountFields
    overdraft_max: int
    """The highest overdraft that any run gave the account."""
    has_added_limit: bool = False
    version: int = 1


class _Creation(NamedTuple):
    row: bytes
    """The row with the file's opening time."""
    text: bytes
    name: str
    owner: str
    state: AccountState = OPEN_STATE

    def decode(self) -> AccountFields:
        (event,) = unpack(self.row)
        key = event.reference
        texts = resolve_reference(key, {key: self.text}) if self.text else ResolvedReference(NO_ID, "", "")
        numbers = event.ledger, event.code, event.flags, event.amount, event.timestamp
        return AccountFields(
            *numbers, texts.reference, texts.description, dict(texts.metadata), self.name, *self.state, self.owner
        )


class AccountChanges:
    """Compares the accounts of one run with those of earlier runs."""

    def __init__(self, earlier_batches: Sequence[BatchFiles]) -> None:
        self._creations, self._histories = dict[bytes, _Creation](), dict[bytes, _History]()
        if earlier_batches and exists(path := earlier_batches[-1].account_histories):
            self._histories = msgspec.json.decode(b"".join(read_sections(path)), type=dict[bytes, _History])
        self._wanted: dict[bytes, AccountFields] = {}
        self.names: dict[bytes, str] = {}
        """The name that each new creation or update sets, by the id of that row."""
        self._owners: dict[bytes, str] = {}
        """The owner that each new creation sets, by the account's id."""
        self.numbers: dict[bytes, int] = {}
        """The number of the row that gives each changed or new account its state."""
        self.changed_numbers: list[int] = []
        """The numbers of the rows that differ from an earlier run."""

    def add_earlier(
        self, rows: Words, texts: Sequence[bytes], names: Mapping[bytes, str], owners: Mapping[bytes, str]
    ) -> None:
        """Record the creations among the rows of an earlier run, shape (n, 16), which have their files' times."""
        for index in (as_records(rows)["kind"] == Kind.CREATE_ACCOUNT).nonzero()[0].tolist():
            row = rows[index].tobytes()
            id = row[:ID_BYTES]
            self._creations[id] = _Creation(row, texts[index], names.get(id, ""), owners.get(id, ""))

    def add(self, encoded: EncodedRows, file_fields: Collection[str], first_number: int) -> None:
        """Record accounts of this run. A field that is not among the `file_fields` keeps its earlier value."""
        rows = encoded.rows.view(f"V{RECORD_BYTES}").ravel().tolist()
        creations = map(_Creation, rows, encoded.row_texts, encoded.names, encoded.owners, encoded.states, strict=True)
        for number, creation in enumerate(creations, first_number):
            if (id := creation.row[:ID_BYTES]) not in self._creations:
                if creation.name:
                    self.names[id] = creation.name
                if creation.owner:
                    self._owners[id] = creation.owner
                if creation.state != OPEN_STATE:
                    self._wanted[id], self.numbers[id] = creation.decode(), number
            elif creation != self._creations[id] or id in self._histories:
                current = self._find_current(id)
                if (wanted := _overlay(current, creation.decode(), file_fields)) != current:
                    self._wanted[id], self.numbers[id] = wanted, number
                    self.changed_numbers.append(number)

    def list_restricted(self) -> list[bytes]:
        """Return the earlier accounts that might refuse a new transfer without an opening update."""
        known = (id for id in {**self._histories, **self._wanted} if id in self._creations)
        return [id for id in known if self._build_opening(id) != self._find_current(id)]

    def find_rewritten(self, used_accounts: Collection[bytes]) -> bytes | None:
        """Return an account that no update can bring to its new state, given those that have new transfers."""
        for id in (id for id in (*self._wanted, *used_accounts) if id in self._creations):
            old = self._find_current(id)
            new = self._wanted.get(id, old)
            is_same = (old.code, old.opened_at, old.reference) == (new.code, new.opened_at, new.reference)
            if not is_same or old.owner != new.owner or old.limit not in (0, new.limit) or old.status == "closed":
                return id
        return None

    def recreate(self, tightened_accounts: Collection[bytes]) -> Iterator[tuple[bytes, EncodedRows]]:
        """Yield a new creation of each changed account, for a run that writes the whole history again.

        The creation has the loosest limit that the account ever had, unless it is one of the `tightened_accounts`.
        """
        for id in (id for id in {**self._histories, **self._wanted} if id in self._creations):
            wanted = self._wanted.setdefault(id, self._find_current(id))
            history = self._extend_history(id)
            if id in tightened_accounts:
                history.overdraft_max, history.has_added_limit = wanted.overdraft, False
            limit = 0 if history.has_added_limit else wanted.limit
            fields = _lift_state(
                replace(wanted, limit=limit, overdraft=history.overdraft_max if limit else wanted.overdraft)
            )
            history.fields, history.version = fields, 1
            account = Account(
                id=id,
                ledger=fields.ledger,
                code=fields.code,
                overdraft_limit=uint128(fields.overdraft),
                reference=fields.reference,
                description=fields.description,
                metadata=fields.metadata,
            )
            encoded = _convert_commands(encode_accounts([account], {}))
            encoded.rows[0, TIMESTAMP], as_records(encoded.rows)["flags"] = fields.opened_at, limit
            yield id, encoded
        self.names = {id: creation.name for id, creation in self._creations.items()} | self.names
        self.names |= {id: history.fields.name for id, history in self._histories.items()}
        self.names = {id: name for id, name in self.names.items() if name}
        owners = {id: creation.owner for id, creation in self._creations.items()} | self._owners
        owners |= {id: history.fields.owner for id, history in self._histories.items()}
        self._owners = {id: owner for id, owner in owners.items() if owner}

    def build_opening_updates(self, used_accounts: Collection[bytes]) -> EncodedRows:
        """Return the updates that let the new transfers of these accounts pass."""
        for id in used_accounts:
            self._wanted.setdefault(id, self._find_current(id))
        return self._encode_updates({id: self._build_opening(id) for id in used_accounts})

    def build_closing_updates(self) -> EncodedRows:
        """Return the updates that give all accounts their final state."""
        return self._encode_updates(self._wanted)

    def save(self, batch: BatchFiles) -> None:
        """Save the names and owners for the batch's rows, and the accounts' histories for the next run."""
        write_sections(batch.names, [msgspec.msgpack.encode(self.names)])
        write_sections(batch.owners, [msgspec.msgpack.encode(self._owners)])
        write_sections(batch.account_histories, [msgspec.json.encode(self._histories)])

    def _find_current(self, id: bytes) -> AccountFields:
        if id in self._histories:
            return self._histories[id].fields
        return self._creations[id].decode() if id in self._creations else _lift_state(self._wanted[id])

    def _build_opening(self, id: bytes) -> AccountFields:
        current = self._find_current(id)
        overdraft = max(current.overdraft, self._wanted.get(id, current).overdraft)
        return _lift_state(replace(current, overdraft=overdraft))

    def _extend_history(self, id: bytes) -> _History:
        current, wanted = self._find_current(id), self._wanted[id]
        history = self._histories.setdefault(id, _History(current, current.overdraft))
        history.overdraft_max = max(history.overdraft_max, wanted.overdraft)
        history.has_added_limit |= current.limit != wanted.limit
        return history

    def _encode_updates(self, wanted_by_id: Mapping[bytes, AccountFields]) -> EncodedRows:
        updates = list[AccountUpdate]()
        for id, wanted in wanted_by_id.items():
            if (history := self._extend_history(id)).fields == wanted:
                continue
            update = _build_update(id, history.version, history.fields, wanted)
            if wanted.name != history.fields.name:
                self.names[update.id] = wanted.name
            history.fields, history.version = wanted, history.version + 1
            updates.append(update)
        return _convert_commands(encode_updates(updates, {}))


def derive_update_id(account: bytes, version: int) -> bytes:
    """Return the id of the imported update that changes this version of an account."""
    return custom(blake3(_UPDATE_HASH_PREFIX + account + version.to_bytes(4)).digest())


def _lift_state(fields: AccountFields) -> AccountFields:
    return replace(fields, **OPEN_STATE._asdict())


def _overlay(current: AccountFields, new: AccountFields, file_fields: Collection[str]) -> AccountFields:
    """Return `current` with the values of `new` in the fields that its file has."""
    names = {name for name in AccountFields.__struct_fields__ if name in file_fields or f"{name}_minor" in file_fields}
    names |= {"debit_block", "credit_block"} if "status" in names else set()
    changes = {name: getattr(new, name) for name in names}
    kept_pairs = {key: value for key, value in current.metadata.items() if METADATA_PREFIX + key not in file_fields}
    return replace(current, **{"limit": current.limit or new.limit, "metadata": kept_pairs | new.metadata} | changes)


def _build_update(id: bytes, version: int, old: AccountFields, new: AccountFields) -> AccountUpdate:
    update = AccountUpdate(
        id=derive_update_id(id, version),
        account=id,
        ledger=old.ledger,
        expected_version=version,
        overdraft_limit=uint128(new.overdraft),
        frozen=new.status == "frozen",
        closed=new.status == "closed",
    )
    for name in ("description", "debit_block", "credit_block"):
        if getattr(new, name) != getattr(old, name):
            setattr(update, name, getattr(new, name))
    if new.metadata != old.metadata:
        update.metadata.update(new.metadata)
        update.clear_metadata = not new.metadata
    if new.limit != old.limit:
        update.add_balance_limit = new.limit  # type: ignore[assignment]
    return update


def _convert_commands(commands: AccountCommands) -> EncodedRows:
    """Convert commands whose cells `RowEncoder` has already validated."""
    if commands.faults:
        raise ValueError(commands.faults[0].message)
    rows = commands.rows.copy()
    pairs = [(key, commands.texts.get(key, b"")) for key in as_records(rows)["reference"].tolist()]
    return EncodedRows(rows, [[pair[1] and encode_texts([pair]) for pair in pairs]], [value for _, value in pairs])
