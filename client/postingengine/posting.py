"""The posting methods that `AsyncClient` and `Client` share.

`AsyncClient` inherits them. `Client` runs them in the calling thread, where they never suspend (see
`postingengine.sync`).
"""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

from postingengine.accounts import Account, AccountUpdate, Limits
from postingengine.backoff import Backoff
from postingengine.common.account_settings import CONTROL_AMOUNTS
from postingengine.common.amounts import AMOUNT_ALL, Amount, LedgerName
from postingengine.common.destinations import Destination, fill_in_order, parse_destinations
from postingengine.common.faults import Fault, InvalidItem, wrong_type
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import NO_ID, Id, as_id, has_placement_key, new_id_bytes, new_id_without_placement
from postingengine.common.metadata import NO_METADATA
from postingengine.common.rows import Flag, Kind
from postingengine.common.shares import key_legs
from postingengine.common.sources import legs_from_sources
from postingengine.common.texts import Reference
from postingengine.common.transfers import Time, Transfer, TransferDraft, follower, pack, pack_transfer
from postingengine.debts import check_debts
from postingengine.faults import NotFound
from postingengine.queries import Queries
from postingengine.refunds import BackwardRefund
from postingengine.results import TOOK_EFFECT_MAX, UNREPORTED, Result, as_reserved, stated_amount
from postingengine.sending.retry import BACKOFF_FIRST_S, BACKOFF_S_MAX
from postingengine.sending.routes import Routes
from postingengine.sources import new_chain_id
from postingengine.statements import StoredTransfer
from postingengine.transfers import chain_records, require_chain_end


class Posting(ABC):
    """Base class with one method per kind of transfer. Subclasses provide the transport."""

    @abstractmethod
    def _admit_post(self, timeout_s: float | None) -> float:
        """Return the deadline of a new post, on the subclass's clock. Raise `NotAdmitted` under overload.

        A method that starts a payment calls this before it builds any transfer, so that a rejection costs little.
        """

    @abstractmethod
    async def _resolve_amount(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return the amount in minor units and the ledger number. Raise `InvalidItem` if either is invalid."""

    @abstractmethod
    def _resolve_at_once(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int] | None:
        """Do the work of `_resolve_amount` without the cost of a coroutine, or return None if it must be awaited."""

    @abstractmethod
    async def _post_single(self, record: bytes, deadline_s: float) -> Result:
        """Post one packed transfer and return its result."""

    @abstractmethod
    async def _post_records(self, records: Sequence[bytes], deadline_s: float) -> list[Result]:
        """Post the packed transfers of one chain and return their results."""

    @abstractmethod
    async def _read_chain(
        self, deadline_s: float, any_leg: Id, *, hidden_as_missing: bool = False
    ) -> Sequence[StoredTransfer]:
        """Do the work of `chain` before a deadline."""

    @abstractmethod
    async def _pause(self, pause_s: float, deadline_s: float) -> bool:
        """Wait for `pause_s` and return True, or return False at once if the deadline would pass meanwhile."""

    @abstractmethod
    async def _add_balances(self, results: Sequence[Result], deadline_s: float) -> None:
        """Give each result that took effect its balances, or else its `balances_fault`."""

    @abstractmethod
    def _get_routes(self) -> Routes | None:
        """Return the placement that a router has announced, if any."""

    @abstractmethod
    def _warn_of_unknown_placement(self) -> None:
        """Log, once per client, that `new_id_for` returns ordinary ids."""

    def new_id_for(self, debit: Id) -> IdBytes:
        """Return a new id that the group of the account `debit` can check without another group.

        With `unique_ids` and several groups, such an id saves a round trip, and does not fail with another group. For
        every leg of a chain, pass the first leg's debit account. Methods with an `id` argument make such ids by
        default.

        The id is time-ordered if the client knows the placement of accounts, which it learns from its first post or
        from `load_placement`. Until then, the id is random and has the placement key of `debit`. If `debit` has no key
        either, the method logs a warning and returns an ordinary id, which is valid for any transfer.
        """
        if self._get_routes() is None and not has_placement_key(as_id(debit, "debit")):
            self._warn_of_unknown_placement()
        return IdBytes(self._generate_id(debit))

    def _generate_id(self, debit: Id) -> bytes:
        if (routes := self._get_routes()) is None:
            return new_id_without_placement(as_id(debit, "debit"))
        return routes.generate_id(as_id(debit, "debit")) if routes.claims_ids else new_id_bytes()

    async def post(
        self,
        debit: Id,
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        effective_at: Time = 0,
        flags: Flag = Flag.NONE,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Move `amount` from the `debit` account to the `credit` account, and return the `Result`.

        - `amount`: an int of minor units (1250) or a `Decimal` of major units (`Decimal("12.50")`).
        - `ledger`: the number or code of the ledger of both accounts.
        - `id`: the idempotency key. The default is a new id. Store your own id before the call if you may need to retry
          after a crash.
        - `code`: your category or reason, 0 to 65535.
        - `reference`: a searchable business key, either an id or a text of up to 64 bytes.
        - `description`: one line of up to 256 bytes for people to read.
        - `metadata`: your own searchable pairs of strings, such as `{"order": "17"}`. A retry must repeat them.
        - `effective_at`: the value date. The default is the booking time.
        - `flags`: see `Flag`. LINKED is not allowed here; use `post_chain`.
        - `balances`: also read the accounts' balances right after the transfer, into `Result.debit_balance` and
          `Result.credit_balance`. It costs a second request, and needs the role `read`.
        - `timeout_s`: the time limit of this call, including retries.

        A refusal is returned, not raised, so check `Result.posted`. Raises `InvalidItem` for an invalid argument, and
        another `Fault` if there is no outcome. If `Fault.outcome_unknown` is True, the money may have moved: call again
        with the same arguments and the id in `Fault.ids`, and it moves at most once. A retry with a new id can pay
        twice.
        """
        deadline_s = self._admit_post(timeout_s)
        if type(amount) is int and type(ledger) is int:
            minor, ledger_number = amount, ledger  # Fast path for the common case.
        else:
            resolved = self._resolve_at_once(amount, ledger, deadline_s)
            minor, ledger_number = resolved or await self._resolve_amount(amount, ledger, deadline_s)
        record = pack(
            Kind.POST,
            self._generate_id(debit) if id is None else id,
            debit,
            credit,
            minor,
            ledger_number,
            NO_ID,
            reference,
            code,
            flags,
            0,
            effective_at,
            description,
            metadata,
        )
        if flags:
            require_chain_end(record, 0)
        result = await self._post_single(record, deadline_s)
        if flags or balances:
            await self._complete([record], [result], deadline_s, with_balances=balances)
        else:
            result.moved = minor if result.outcome <= TOOK_EFFECT_MAX else 0
        return result

    async def post_chain(
        self, transfers: Sequence[Transfer], *, balances: bool = False, timeout_s: float | None = None
    ) -> list[Result]:
        """Post up to 8190 transfers atomically, and return one `Result` per leg, in order.

        Either all legs take effect or none does. If a leg is refused, its result gives the reason and the other legs
        report CHAIN_FAILED. The method sets LINKED on every leg but the last, and raises `InvalidItem` if the last leg
        has that flag. With `balances`, each result has the balances right after its own leg, as in `post`.

        Raises `Fault` if there is no outcome. A retry with the same `Transfer` objects in the same order is safe.
        """
        deadline_s = self._admit_post(timeout_s)
        results = await self._post_legs(transfers, deadline_s, with_balances=balances)
        if isinstance(transfers, BackwardRefund) and any(result.conflict for result in results):
            with suppress(NotFound):
                earlier_attempt = await self._read_chain(deadline_s, transfers[0].id, hidden_as_missing=True)
                if reversals := transfers.repeat(earlier_attempt):
                    return await self._post_legs(reversals, deadline_s, with_balances=balances)
        return results

    async def _post_legs(
        self, transfers: Sequence[Transfer], deadline_s: float, *, with_balances: bool
    ) -> list[Result]:
        records = chain_records(*await self._resolve_transfers(transfers, deadline_s))
        require_chain_end(records[-1], len(records) - 1)
        results = await self._post_records(records, deadline_s)
        await self._complete(records, results, deadline_s, with_balances=with_balances)
        return [
            as_reserved(result) if leg.kind == Kind.RESERVE and result.posted else result
            for leg, result in zip(transfers, results, strict=True)
        ]

    async def post_transfer(
        self, transfer: Transfer, *, balances: bool = False, timeout_s: float | None = None
    ) -> Result:
        """Post one `Transfer` of any kind and return its `Result`. `balances` is as in `post`.

        Raises `Fault` if there is no outcome. A retry with the same `Transfer` is safe, because it carries its id.
        """
        deadline_s = self._admit_post(timeout_s)
        try:
            resolved = self._resolve_at_once(transfer.amount, transfer.ledger, deadline_s)
            minor, ledger = resolved or await self._resolve_amount(transfer.amount, transfer.ledger, deadline_s)
            if transfer.expected_total is not None:
                transfer = await self._resolve_expected_total(transfer, transfer.expected_total, deadline_s)
            record = pack_transfer(transfer, minor, ledger)
        except InvalidItem as fault:
            fault.of_item(0)
            raise
        require_chain_end(record, 0)
        result = await self._post_single(record, deadline_s)
        await self._complete((record,), (result,), deadline_s, with_balances=balances)
        return as_reserved(result) if transfer.kind == Kind.RESERVE and result.posted else result

    async def reserve(
        self,
        debit: Id,
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        expires_after_s: int = 0,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        effective_at: Time = 0,
        flags: Flag = Flag.NONE,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Reserve `amount` for a later transfer from `debit` to `credit`, such as a card authorization.

        The reservation reduces the debit account's available balance until it is committed or released, or until
        `expires_after_s` seconds have passed. With 0, it never expires. Pass the `id` of the returned `Result` to
        `commit` or `release`.

        The other arguments and the errors are those of `post`. A retry is safe only with the same `id`.
        """
        self._admit_post(timeout_s)
        transfer = TransferDraft(
            debit,
            credit,
            amount,
            ledger,
            Kind.RESERVE,
            self._generate_id(debit) if id is None else id,
            flags,
            NO_ID,
            reference,
            code,
            expires_after_s,
            effective_at,
            description,
            metadata,
        ).freeze()
        return await self.post_transfer(transfer, balances=balances, timeout_s=timeout_s)

    async def post_from(
        self,
        sources: Sequence[Id],
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        effective_at: Time = 0,
        keyed_legs: bool = False,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> list[Result]:
        """Pay `amount` to `credit` from the accounts in `sources`, in order, and return one `Result` per source.

        Each source pays what it has available, and the last one pays the rest. The last source can go negative unless
        it has a balance limit. If the rest exceeds that limit, the last result gives the reason and nothing moves.
        `Result.moved` is each source's part, which may be 0. A retry with the same `id` returns the same parts.

        The first leg has `id`, so `chain(id)` finds all legs. With `keyed_legs`, the other legs get the placement key
        of `id`, as in `key_legs`. The other arguments and the errors are those of `post`.
        """
        self._admit_post(timeout_s)
        payment_id = new_chain_id(sources, keyed_legs=keyed_legs) if id is None else id
        fields = (NO_ID, credit, amount, ledger, Kind.POST, payment_id, Flag.NONE, NO_ID, reference, code)
        payment = TransferDraft(*fields, 0, effective_at, description, metadata).freeze()
        legs = legs_from_sources(sources, payment)
        return await self.post_chain(key_legs(legs) if keyed_legs else legs, balances=balances, timeout_s=timeout_s)

    async def post_to(
        self,
        debit: Id,
        destinations: Sequence[Id | Destination],
        amount: Amount,
        *,
        ledger: LedgerName,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        effective_at: Time = 0,
        keyed_legs: bool = False,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> list[Result]:
        """Pay `amount` from `debit` to up to 100 `destinations`, in order, and return one `Result` per leg.

        An account receives at most its debt, a `Destination` with a cap at most that cap, and the last account the
        rest. An account with a maximum balance, or with an overdraft limit on credits, needs a cap. If any leg is
        refused, nothing moves. A retry with the same `id` returns the same parts.

        Without caps, there is one leg per destination, and its `Result.moved` may be 0. With caps, a destination may
        have no leg or several legs, so read their accounts from `chain(id)`. `keyed_legs` is as in `post_from`. The
        other arguments and the errors are those of `post`.
        """
        deadline_s = self._admit_post(timeout_s)
        minor, ledger_number = await self._resolve_amount(amount, ledger, deadline_s)
        resolved = [
            Destination(account, None if cap is None else (await self._resolve_amount(cap, ledger, deadline_s))[0])
            for account, cap in parse_destinations(destinations)
        ]
        payment_id = new_chain_id([as_id(debit, "debit")], keyed_legs=keyed_legs) if id is None else id
        fields = (debit, NO_ID, minor, ledger_number, Kind.POST, payment_id, Flag.NONE, NO_ID, reference, code)
        template = TransferDraft(*fields, 0, effective_at, description, metadata).freeze()
        legs = fill_in_order(resolved, template)
        legs = key_legs(legs) if keyed_legs else legs
        queries = cast("Queries", self)  # Each subclass has both bases.
        read_accounts = partial(queries.accounts, timeout_s=timeout_s)
        await check_debts(resolved, payment_id, read_accounts, partial(queries.transfers, timeout_s=timeout_s))
        return await self.post_chain(legs, balances=balances, timeout_s=timeout_s)

    async def reserve_from(
        self,
        sources: Sequence[Id],
        credit: Id,
        amount: Amount,
        *,
        ledger: LedgerName,
        expires_after_s: int = 0,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        effective_at: Time = 0,
        keyed_legs: bool = False,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> list[Result]:
        """Reserve `amount` for `credit` from the accounts in `sources`, in order, and return one `Result` per source.

        The parts are chosen as in `post_from`, and each is a reservation of its own. Pass the first result's `id` to
        `commit_from` or `release_from`. `keyed_legs` is as in `post_from`. The other arguments and the errors are those
        of `reserve`.
        """
        self._admit_post(timeout_s)
        hold_id = new_chain_id(sources, keyed_legs=keyed_legs) if id is None else id
        fields = (NO_ID, credit, amount, ledger, Kind.RESERVE, hold_id, Flag.NONE, NO_ID, reference, code)
        payment = TransferDraft(*fields, expires_after_s, effective_at, description, metadata).freeze()
        legs = legs_from_sources(sources, payment)
        return await self.post_chain(key_legs(legs) if keyed_legs else legs, balances=balances, timeout_s=timeout_s)

    async def commit(
        self,
        reservation: Id,
        debit: Id,
        credit: Id,
        amount: Amount = AMOUNT_ALL,
        *,
        ledger: LedgerName,
        keep_rest: bool = False,
        force: bool = False,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Post all or part of a reservation, such as a card capture, and return the `Result`.

        - `reservation`: the id of the reservation.
        - `debit`, `credit`, `ledger`: the same values as in the reservation.
        - `amount`: at most the amount that is still reserved. The default is all of it.
        - `keep_rest`: keep the remaining amount reserved for further commits, instead of releasing it.
        - `force`: post `amount` even if the reservation is smaller or has expired, or if an account is frozen.
        - `id`: the commit's own idempotency key, which must differ from the reservation's.

        The other arguments and the errors are those of `post`. A retry is safe only with the same `id`.
        """
        flags = Flag(Flag.KEEP_REST * keep_rest | Flag.FORCE * force)
        commit = follower(
            Kind.COMMIT,
            reservation,
            debit,
            credit,
            amount,
            ledger,
            self._generate_id(debit) if id is None else id,
            code,
            reference,
            description,
            flags,
            metadata=metadata,
        )
        return await self.post_transfer(commit, balances=balances, timeout_s=timeout_s)

    async def adjust(
        self,
        reservation: Id,
        debit: Id,
        credit: Id,
        new_amount: Amount,
        *,
        ledger: LedgerName,
        expected_total: Amount | None = None,
        force: bool = False,
        expires_after_s: int = 0,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Raise or lower an open reservation, which keeps its id, and return the `Result`.

        - `reservation`: the id of the reservation.
        - `debit`, `credit`, `ledger`: the same values as in the reservation.
        - `new_amount`: the reservation's new total, including any part that is already committed.
        - `expected_total`: the current total. If the reservation has another, the outcome is TOTAL_DIFFERS.
        - `force`: let an increase pass limits and blocks.
        - `expires_after_s`: if it is not 0, the reservation expires this many seconds after the adjustment.
        - `id`: the adjustment's own idempotency key, which must differ from the reservation's.

        An increase is checked like a new reservation. If it is refused, the reservation stays as it was. The other
        arguments and the errors are those of `post`. Retry with the same `id`, so that a late retry cannot undo a
        later adjustment.
        """
        adjustment = follower(
            Kind.ADJUST,
            reservation,
            debit,
            credit,
            new_amount,
            ledger,
            self._generate_id(debit) if id is None else id,
            code,
            reference,
            description,
            Flag.FORCE if force else Flag.NONE,
            metadata=metadata,
        )
        adjustment = replace(adjustment, expires_after_s=expires_after_s, expected_total=expected_total)
        return await self.post_transfer(adjustment, balances=balances, timeout_s=timeout_s)

    async def release(
        self,
        reservation: Id,
        debit: Id,
        credit: Id,
        *,
        ledger: LedgerName,
        or_prevent: bool = False,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        metadata: Mapping[str, str] = NO_METADATA,
        balances: bool = False,
        timeout_s: float | None = None,
    ) -> Result:
        """Cancel a reservation, making its remaining amount available again, and return the `Result`.

        `reservation` is its id, and `debit`, `credit` and `ledger` must match it. `id` is the release's own idempotency
        key. The other arguments and the errors are those of `post`. A retry with the same `id` returns the original
        outcome.

        With `or_prevent`, a reservation that has not arrived yet is refused when it does, and the outcome of the
        release is RESERVATION_PREVENTED.
        """
        id, flags = self._generate_id(debit) if id is None else id, Flag.OR_PREVENT if or_prevent else Flag.NONE
        release = follower(
            Kind.RELEASE,
            reservation,
            debit,
            credit,
            0,
            ledger,
            id,
            code,
            reference,
            description,
            flags,
            metadata=metadata,
        )
        return await self.post_transfer(release, balances=balances, timeout_s=timeout_s)

    async def _complete(
        self, records: Sequence[bytes], results: Sequence[Result], deadline_s: float, *, with_balances: bool
    ) -> None:
        """Fill in the amounts that a chain's response left out, and the balances if they were requested."""
        for result in results:
            if result.moved == UNREPORTED:
                await self._fetch_amounts(records, results, deadline_s)
                break
        for index, result in enumerate(results):
            if result.moved is None or result.moved == UNREPORTED:
                result.moved = stated_amount(records[index]) if result.posted else 0
        if with_balances:
            await self._add_balances(results, deadline_s)

    async def _fetch_amounts(self, records: Sequence[bytes], results: Sequence[Result], deadline_s: float) -> None:
        """Repeat a chain that has its outcome until every result has its amount, or until the deadline.

        An overloaded group rejects the lookup of an amount at once, and may reject the next lookup too.
        """
        backoff = Backoff(BACKOFF_FIRST_S, BACKOFF_S_MAX)
        while True:
            try:
                replays = await self._post_records(records, deadline_s)
            except Fault as fault:
                if not fault.retryable:
                    return
            else:
                for result, replay in zip(results, replays, strict=True):
                    result.moved = replay.moved if result.moved == UNREPORTED else result.moved
            is_complete = all(result.moved != UNREPORTED for result in results)
            if is_complete or not await self._pause(backoff.next_pause_s(), deadline_s):
                return

    async def _resolve_transfers(
        self, transfers: Iterable[Transfer], deadline_s: float
    ) -> tuple[list[Transfer], list[int], list[int]]:
        """Return the transfers, their amounts in minor units and their ledger numbers."""
        listed_transfers, minor_amounts, ledgers = [], [], []
        try:
            for transfer in transfers:
                resolved = self._resolve_at_once(transfer.amount, transfer.ledger, deadline_s)
                minor, ledger = resolved or await self._resolve_amount(transfer.amount, transfer.ledger, deadline_s)
                expected = transfer.expected_total
                listed_transfers.append(
                    transfer if expected is None else await self._resolve_expected_total(transfer, expected, deadline_s)
                )
                minor_amounts.append(minor)
                ledgers.append(ledger)
        except InvalidItem as fault:
            fault.of_item(len(ledgers))
            raise
        return listed_transfers, minor_amounts, ledgers

    async def _resolve_expected_total(self, transfer: Transfer, total: Amount, deadline_s: float) -> Transfer:
        minor, _ = await self._resolve_amount(total, transfer.ledger, deadline_s)
        return replace(transfer, expected_total=minor)

    async def _resolve_items[RequestItem: (Account, AccountUpdate)](
        self, items: Iterable[RequestItem], deadline_s: float
    ) -> tuple[list[RequestItem], list[int]]:
        """Return accounts or account updates with ledger numbers, and their overdraft limits in minor units."""
        resolved_items, minor_amounts = list[RequestItem](), list[int]()
        try:
            for item in items:
                overdraft = item.overdraft_limit
                if overdraft is None and isinstance(item, AccountUpdate):
                    overdraft = 0
                minor, ledger = await self._resolve_amount(overdraft, item.ledger, deadline_s)
                resolved_item = item if ledger is item.ledger else replace(item, ledger=ledger)
                if item.debit_limits is not None or item.credit_limits is not None:
                    resolved_item = replace(
                        resolved_item,
                        debit_limits=await self._resolve_limits(resolved_item.debit_limits, ledger, deadline_s),
                        credit_limits=await self._resolve_limits(resolved_item.credit_limits, ledger, deadline_s),
                    )
                for setting in CONTROL_AMOUNTS:
                    if (amount := getattr(item, setting.name)) is not None:
                        amount, _ = await self._resolve_amount(amount, ledger, deadline_s)
                        resolved_item = replace(resolved_item, **dict[str, Any]({setting.name: amount}))
                resolved_items.append(resolved_item)
                minor_amounts.append(minor)
        except InvalidItem as fault:
            fault.of_item(len(resolved_items))
            raise
        return resolved_items, minor_amounts

    async def _resolve_limits(self, limits: Limits | None, ledger: int, deadline_s: float) -> Limits | None:
        if limits is None:
            return None
        if not isinstance(limits, Limits):
            raise wrong_type(f"velocity limits must be a `Limits`, not a {type(limits).__name__}")
        return Limits(
            *[None if limit is None else (await self._resolve_amount(limit, ledger, deadline_s))[0] for limit in limits]
        )
