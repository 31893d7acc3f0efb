"""Checks that the responses to concurrent callers match some serial order.

Concurrent lines of a history may take effect in any order, but always after the preceding lines. The single-group
ledger model computes the responses for each order.
"""

import copy
import hashlib
from collections.abc import Iterator, Sequence

from chaos.generator.operations import Expire, Leg
from chaos.generator.transfers import EXPIRY_PERIOD_S
from engine.config import initial_settings
from engine.core.account_controls import BLOCK_BITS, ControlChanges, with_controls
from engine.core.cross_group.plan import LegGroups, PlanFault, TransactionPlan, build_transaction
from engine.core.cross_group.states import Step as ChainStep
from engine.core.cross_group.states import StepCommand
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_record import build_steps as steps_of_orders
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.model.steps import StepModel
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.request_faults import Fault
from engine.core.velocity_limits import NO_LIMIT, with_limits
from tests.equality.acts import LIMITS, Act, Batch, Chain, Line, Opening, Read, Update, Wait
from tests.equality.cluster import Layout, config_of
from tests.equality.play import LATE, account_text, day_ns, describe_controls, id_of, parse_balance_max, parted
from tests.simulation.groups.virtual_time import BEGIN_NS

NS = 10**9
STATES_MAX = 100
"""Maximum number of candidate model states to track."""

Step = tuple[list[Event] | bytes, str]
"""A chain to post or the id of an account to read, with the response that the caller received."""


class Books:
    """Tracks the model states that are consistent with all responses so far."""

    def __init__(self) -> None:
        """Start with an empty ledger."""
        model = StepModel(0)
        model.apply_settings(initial_settings(config_of(Layout(1))), BEGIN_NS)
        self._states = [model]
        self._fixed = {id(one): one for one in (model.settings, model.slot_owners, model.ledgers)}
        self._time_ns = BEGIN_NS

    def explain(self, together: Sequence[tuple[Line, str]]) -> bool:
        """Apply a set of concurrent responses, and return whether some serial order produces them."""
        for line, _ in together:
            if isinstance(line.act, Wait | Expire):
                # The extra second passes the deadline, because the model's clock advances a little with every row.
                seconds = line.act.seconds if isinstance(line.act, Wait) else line.act.periods * EXPIRY_PERIOD_S + 1
                self._time_ns += int(seconds * NS)
                for state in self._states:
                    state.apply_chains([], self._time_ns)  # expires the reservations that are due
        # breaking a deadlock is expected to be slow
        if len(together) > 1 and any(map(was_aborted, dict(together).values())):
            together = [(line, answer.removesuffix(LATE)) for line, answer in together]
        asked = [steps for line, answer in together if (steps := list(steps_of(line.act, answer)))]
        found: dict[str, StepModel] = {}
        for state in self._states:
            for after in self._orders(state, asked):
                found.setdefault(picture(after), after)
        self._states = list(found.values())[:STATES_MAX]
        return bool(found)

    def _orders(self, state: StepModel, asked: list[list[Step]]) -> Iterator[StepModel]:
        """Yield the final state of each interleaving that keeps every caller's order and matches the responses."""
        if not asked:
            yield state
        for at, (first, *rest) in enumerate(asked):
            after = self._copy(state) if len(asked) > 1 else state
            if self._gives(after, *first):
                yield from self._orders(after, [*asked[:at], *([rest] if rest else []), *asked[at + 1 :]])

    def _gives(self, state: StepModel, asked: list[Event] | bytes, told: str) -> bool:
        if isinstance(asked, bytes):
            return told == read_account(state, asked)
        if was_aborted(told):
            state.apply_steps(burned(asked), self._time_ns)
            return True
        results = state.apply_chains([asked], self._time_ns).results
        replayed = ResultFlag.REPLAYED
        right = [Outcome(one.outcome).name + (" replayed" if one.flags & replayed else "") for one in results]
        return one_fault_of_many(tuple(told.split(", "))) == one_fault_of_many(tuple(right))

    def _copy(self, state: StepModel) -> StepModel:
        return copy.deepcopy(state, dict(self._fixed))


def first_unexplained(lines: Sequence[Line], answers: Sequence[str]) -> int | None:
    """Return the index of the first set of concurrent lines whose responses no serial order explains."""
    books, at = Books(), 0
    for together in parted(lines):
        if not books.explain(list(zip(together, answers[at:], strict=False))):
            return at
        at += len(together)
    return None


def steps_of(act: Act, answer: str) -> Iterator[Step]:
    """Yield the model steps for an action, skipping invalid requests and all reads except account reads."""
    if is_invalid(answer):
        return
    if isinstance(act, Batch):
        told = answer.split(", ")
        for chain in act.chains:
            here, told = told[: len(chain)], told[len(chain) :]
            if not all(map(is_invalid, here)):
                yield list(events_of(chain)), ", ".join(here)
    elif isinstance(act, Opening | Update):
        yield [build_command(act)], answer
    elif isinstance(act, Read):
        yield id_of(act.name), answer


def build_command(act: Opening | Update) -> Event:
    """Convert an opening or update to a model event."""
    if isinstance(act, Opening):
        flags = LIMITS[act.limit or "debits" * bool(act.overdraft)] | AccountFlag.FROZEN * act.frozen
        event = Event(id_of(act.name), Kind.CREATE_ACCOUNT, amount=act.overdraft, ledger=act.ledger, flags=flags)
    else:
        flags = AccountFlag.FROZEN * act.frozen | AccountFlag.CLOSED * act.closed
        event = Event(id_of(act.id), Kind.UPDATE_ACCOUNT, id_of(act.name), amount=act.overdraft, ledger=act.ledger)
        event = event._replace(timeout_or_version=act.version, flags=flags)
    event = with_controls(event, build_controls(act))
    words = [word for side in (act.most, act.most_in) for word in (side or "-/-/-").split("/")]
    return with_limits(event, [None if word == "-" else NO_LIMIT if word == "none" else int(word) for word in words])


def build_controls(act: Opening | Update) -> ControlChanges:
    """Return the controls that an opening or update sets."""
    if isinstance(act, Update) and act.redact:
        return ControlChanges((False, False), redacts=True)
    debits, credits_ = (reason != "none" if reason else None for reason in (act.debit_block, act.credit_block))
    added_limit = int(LIMITS[act.limit]) if isinstance(act, Update) else 0
    return ControlChanges((debits, credits_), parse_balance_max(act), added_limit)


def _digest_texts(leg: Leg) -> bytes:
    """Return a reference that differs if any text differs, because a retry must repeat the texts."""
    texts = leg.ref_text, leg.description, leg.meta
    return hashlib.blake2b(repr((leg.ref, texts)).encode(), digest_size=16).digest() if any(texts) else id_of(leg.ref)


def one_fault_of_many(told: tuple[str, ...]) -> tuple[str, ...]:
    """Drop the reason from a refused chain's responses, because a cross-group chain may report any valid reason."""
    return ("refused",) if len(told) > 1 and not any("POSTED" in one or "no answer" in one for one in told) else told


def was_aborted(answer: str) -> bool:
    """Return whether a transaction was aborted to break a deadlock (see `engine.service.recovery`)."""
    return answer.removesuffix(LATE).split(", ")[0] == Outcome.CHAIN_ABORTED.name


def burned(asked: list[Event]) -> StepRecord:
    """Build the step record that marks a chain's ids as refused with CHAIN_ABORTED."""
    chain = build_transaction(b"".join(map(pack, asked)), TransactionPlan((LegGroups(0, 0),) * len(asked), 0))
    return steps_of_orders([StepCommand(ChainStep.ABORT, 0, chain, reason=Outcome.CHAIN_ABORTED)])


def is_invalid(answer: str) -> bool:
    """Return whether a request was rejected as invalid, so that nothing was logged."""
    return answer.startswith("no answer: ") and answer.removeprefix("no answer: ") in {*Fault.__members__, *PlanFault}


def events_of(chain: Chain) -> Iterator[Event]:
    """Convert a chain's legs to model events."""
    for at, leg in enumerate(chain, 1):
        yield Event(
            id=id_of(leg.id),
            kind=Kind(leg.kind),
            debit=id_of(leg.debit),
            credit=id_of(leg.credit),
            amount=leg.amount,
            followed=id_of(leg.of),
            reference=_digest_texts(leg),
            effective_at=day_ns(leg.day) if leg.day else 0,
            ledger=leg.ledger,
            timeout_or_version=leg.timeout,
            code=leg.code,
            flags=Flag(leg.flags) | (Flag.LINKED if at < len(chain) else Flag.NONE),
        )


def read_account(state: StepModel, identity: bytes) -> str:
    """Return the response that reading an account in this model state would produce."""
    account = state.accounts.get(identity)
    if account is None:
        return "no answer: ACCOUNT_NOT_FOUND"
    debits, credits_ = account.debits, account.credits
    is_credit = account.flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    available = account.available_to_credit() if is_credit else account.available_to_debit()
    reserved = debits.reserved, credits_.reserved
    text = account_text((debits.posted, credits_.posted), reserved, min(available, 2**127 - 1), account.flags)
    for word, limit in zip(("left", "room"), account.velocity_limits, strict=True):
        periods = zip(limit.limits[1:], (limit.day, limit.month), strict=True) if limit else ()
        if left := [max(0, maximum - usage.spent_at(state.time)) for maximum, usage in periods if maximum != NO_LIMIT]:
            text += f", {word} {min(left)}"
    return text + describe_controls([account.controls.blocks & bit for bit in BLOCK_BITS], account.controls.balance_max)


def picture(state: StepModel) -> str:
    """Return a fingerprint of a model state that ignores timestamps and positions."""
    accounts = {name: read_account(state, name) + str(one.version) for name, one in state.accounts.items()}
    history = {
        name: (one.event[1:8], one.outcome, one.moved, one.reversed, one.remaining, one.ended)
        for name, one in state.history.items()
    }
    return repr((sorted(accounts.items()), sorted(history.items())))
