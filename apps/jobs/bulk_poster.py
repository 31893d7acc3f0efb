"""Posts the transfers of a job in bulk, each once, and tells what became of them.

Whoever asks first gets a transfer posted; whoever asks again is told so. A refusal spends its id for ever. So what an
earlier run was refused is tried again under the next id, and only that: what may have been posted is asked again under
its own.
"""

import asyncio
import time
from collections.abc import Callable, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.jobs.transfers import READ_AT_ONCE, another_try, as_ids
from engine.core.records import ID, REFERENCE, Words
from postingengine import AsyncClient, Fault
from postingengine.ids import ID_BYTES
from postingengine.results import CONFLICT_MAX, CONFLICT_MIN, REPLAYED, TOOK_EFFECT_MAX
from postingengine.statements import ChainState
from postingengine.texts import Record
from postingengine.v1.outcomes import Outcome

STEPS_PER_S: Final = 10
"""At a low rate batches are so small that so many go a second."""
UNDECIDED: Final = "it is on its way between groups with other fields, and may yet be paid"
_RESULT: Final = np.dtype(
    [("position", "<u8"), ("timestamp", "<u8"), ("outcome", "<u2"), ("flags", "<u2"), ("group", "<u4")]
)
"""As `postingengine.results.PACKED_RESULT`."""

Places = npt.NDArray[np.intp]
Texts = Mapping[bytes, bytes]
"""What references in rows stand for: see `postingengine.texts.Record`."""


class State(IntEnum):
    """What became of a transfer."""

    UNSERVED = 0
    """Nothing was posted: its outcome says why, or its fault."""
    PAID = 1
    """By this run."""
    PAID_BEFORE = 2
    """It was on record already: of another run, or of this one where an answer was lost and it asked again."""
    PAID_OTHERWISE = 3
    """Before, with other fields: somebody mended it."""


class Pace(NamedTuple):
    """How fast to post."""

    transfers_per_s: float = 0
    """0: as fast as answers come."""
    batch_transfers: int = 512
    """Larger ones, and more of them at a time, are hardly faster, and live posts would wait for them."""
    in_flight_batches: int = 2
    patience_s: float = 120
    """How long a batch is asked again; then the run ends with a fault, and another one goes on."""

    @property
    def step(self) -> int:
        """How many transfers go in a batch."""
        if self.transfers_per_s <= 0:
            return self.batch_transfers
        return max(1, min(self.batch_transfers, int(self.transfers_per_s / STEPS_PER_S)))


class Turns:
    """Keeps a rate over all who post: says when each may begin."""

    def __init__(self, transfers_per_s: float) -> None:
        self._transfers_per_s = transfers_per_s
        self._next_s = 0.0

    def begins_s(self, transfers: int, now_s: float) -> float:
        """Return when so many transfers may be sent that are ready now; on the same clock."""
        begins_s = max(now_s, self._next_s)
        if self._transfers_per_s > 0:
            self._next_s = begins_s + transfers / self._transfers_per_s
        return begins_s


class Paid(NamedTuple):
    """What became of a list, by its places."""

    rows: Words
    """As they were posted: with the last id that each was tried under."""
    states: npt.NDArray[np.uint8]
    """`State`."""
    outcomes: npt.NDArray[np.uint16]
    """The last one of each; 0 where there is a fault instead."""
    faults: dict[int, str]

    def count(self, state: State) -> int:
        """Count the transfers of a state."""
        return int((self.states == state).sum())

    def by_nobody_else(self) -> "Paid":
        """Return the same, of a run beside which there was no other: what is on record is its own."""
        states = np.where(self.states == State.PAID_BEFORE, np.uint8(State.PAID), self.states)
        return self._replace(states=states)

    def unserved(self) -> Iterator[tuple[int, str]]:
        """Yield the places of those that were not paid, each with the outcome's name, or what is wrong with it."""
        for place in np.flatnonzero(self.states == State.UNSERVED).tolist():
            yield place, self.faults.get(place) or Outcome(int(self.outcomes[place])).name


Progress = Callable[[int], object]
"""Called with how many transfers more have an answer."""


async def pay(client: AsyncClient, rows: Words, pace: Pace, progress: Progress, texts: Texts | None = None) -> Paid:
    """Post rows that `apps.jobs.transfers` made, in any order.

    Raises `Fault` if some got no answer: the same list can be posted again at any time.
    """
    return await _Payer(client, rows.copy(), pace, progress, texts or {}).pay()


class _Payer:
    """One run over a list."""

    def __init__(self, client: AsyncClient, rows: Words, pace: Pace, progress: Progress, texts: Texts) -> None:
        self._client, self._rows, self._pace, self._progress, self._texts = client, rows, pace, progress, texts
        self._states, self._outcomes = np.zeros(len(rows), np.uint8), np.zeros(len(rows), np.uint16)
        self._known = np.zeros(len(rows), np.bool_)
        """The last outcome was stored before it was asked for."""
        self._faults: dict[int, str] = {}
        self._turns = Turns(pace.transfers_per_s)

    async def pay(self) -> Paid:
        places = np.arange(len(self._rows))
        progress = self._progress
        while len(places):
            await self._post(places, progress)
            progress = _untold
            places = await self._to_try_again(places)
        return Paid(self._rows, self._states, self._outcomes, self._faults)

    async def _post(self, places: Places, progress: Progress) -> None:
        """Post the rows of these places, several batches at a time."""
        step = self._pace.step
        batches = (places[start : start + step] for start in range(0, len(places), step))
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(self._pace.in_flight_batches):
                    group.create_task(self._work(batches, progress))
        except* Fault as faults:
            fault = _first(faults)
        else:
            return
        raise fault

    async def _work(self, batches: Iterator[Places], progress: Progress) -> None:
        for batch in batches:  # shared by all workers: each takes the next one
            now_s = time.monotonic()
            await asyncio.sleep(self._turns.begins_s(len(batch), now_s) - now_s)
            await self._post_batch(batch)
            progress(len(batch))

    async def _post_batch(self, places: Places) -> None:
        rows = self._rows[places]
        answer = await self._client.post_batch(self._with_texts(rows), timeout_s=self._pace.patience_s)
        for at, fault in answer.faults.items():
            if fault.told.is_transient:  # its outcome may be unknown
                raise fault
            self._faults[int(places[at])] = fault.told.message
        results = np.frombuffer(answer.packed, _RESULT)
        outcomes, is_known = results["outcome"], results["flags"] & REPLAYED != 0
        took_effect = (outcomes > 0) & (outcomes <= TOOK_EFFECT_MAX)
        self._states[places] = np.where(took_effect, np.where(is_known, State.PAID_BEFORE, State.PAID), State.UNSERVED)
        self._outcomes[places], self._known[places] = outcomes, is_known

    def _with_texts(self, rows: Words) -> bytes:
        packed = rows.tobytes()
        if not self._texts:
            return packed
        references = rows[:, REFERENCE : REFERENCE + 2].tobytes()
        named = dict.fromkeys(references[at : at + ID_BYTES] for at in range(0, len(references), ID_BYTES))
        return Record(packed, b"".join(self._texts[one] for one in named if one in self._texts))

    async def _to_try_again(self, places: Places) -> Places:
        """Return those of some places that were refused before this run, with the next id in their rows.

        An id may also be of a transfer with other fields: of one that somebody mended and tried again.
        """
        outcomes = self._outcomes[places]
        is_other = (outcomes >= CONFLICT_MIN) & (outcomes <= CONFLICT_MAX)
        refused = places[self._known[places] & (self._states[places] == State.UNSERVED) & ~is_other].tolist()
        others = places[is_other].tolist()
        for start in range(0, len(others), READ_AT_ONCE):
            some = others[start : start + READ_AT_ONCE]
            stored = await self._client.transfers(map(self._id, some), timeout_s=self._pace.patience_s)
            for place, one in zip(some, stored, strict=True):
                if one is not None and 1 <= one.outcome <= TOOK_EFFECT_MAX:
                    self._states[place] = State.PAID_OTHERWISE
                elif one is not None and one.chain_state is ChainState.OPEN:
                    self._faults[place] = UNDECIDED
                elif one is not None:
                    refused.append(place)
        if refused:
            self._rows[refused, ID : ID + 2] = as_ids(another_try(self._id(place)) for place in refused)
        return np.array(refused, np.intp)

    def _id(self, place: int) -> bytes:
        return self._rows[place, ID : ID + 2].tobytes()


def _untold(_: int) -> None:
    """Tries of the same transfers count once."""


def _first(faults: BaseExceptionGroup[Fault]) -> Fault:
    found = faults.exceptions[0]
    return _first(found) if isinstance(found, BaseExceptionGroup) else found
