"""The payroll workload: an employer repeatedly pays 60,000 employees while live payments use the same groups.

The load is open loop. Every live payment has a scheduled start, and its latency counts from that time, so a stalled
server cannot hide the stall by slowing down the load. Live payments are single calls, as upstream services make them:
instant transfers, and card reservations that are captured shortly afterwards.
"""

import asyncio
import ctypes
import gc
import time
from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from apps.bench.batches import AMOUNT_MAX, build_reserves
from bench.cluster import print_progress
from bench.contention.accounts import BANK, EMPLOYER, WorkloadAccounts
from bench.contention.checks import ExpectedBalances
from bench.contention.mixes import NO_PARTNER, MixGenerator
from bench.contention.sending import Outcomes, RetryingSender, SliceResult, post_all
from engine.core.formats.records import Words
from engine.core.outcomes import Outcome

BATCH_ROWS: Final = 2048
BATCHES_IN_FLIGHT_MAX: Final = 8
EMPLOYEE_FUNDS: Final = 1_000_000
WAGE_MAX: Final = 100
WARM_UP_S: Final = 3.0
TRIES_MAX: Final = 10_000
"""Most attempts to find a suitable payee for an employee."""
PHASES: Final = ("before", "during", "after")


class PayrollOptions(NamedTuple):
    """Rates and durations of the payroll workload."""

    live_per_s: float
    """Live payments per second, including captures."""
    payroll_per_s: float
    """Wage payments per second. The payroll starts again after all employees have been paid."""
    phase_s: float
    """Duration of the phases before and after the payrolls."""
    during_s: float
    cards: float
    """Share of payers who pay by card. A reservation and its capture count as two live payments."""
    crossing: float
    """Share of live payments that cross groups. Wages cross groups according to account placement."""
    capture_s: float
    """Delay from a reservation's scheduled start to its capture."""
    in_flight: int


class LatencySample(NamedTuple):
    """Scheduled start and latency of one live payment, which is a single customer payment that runs alongside the
    payroll.
    """

    due_s: float
    """The payment's scheduled start, in seconds since measurement began with the phase before the payrolls."""
    latency_ms: float


def latency_percentile(latencies_ms: npt.ArrayLike, percent: float) -> float:
    """Return the median for 50. Other percentiles round up to a measured latency, so that no tail is understated."""
    return float(np.percentile(np.asarray(latencies_ms), percent, method="linear" if percent == 50 else "higher"))


class PayrollResult(NamedTuple):
    """Measurements of one payroll workload."""

    samples: dict[str, list[LatencySample]]
    """Latency samples for each phase (before, during and after the payrolls), ordered by scheduled start."""
    bounds_s: tuple[float, float]
    """Start and end of the payroll phase."""
    paid: SliceResult
    late_s: float
    """Delay from the scheduled start of the last wage batch to its response."""
    payrolls: float
    """Number of times that the entire payroll was paid. An unfinished last payroll counts as a fraction."""
    sent_again: int

    def percentile_ms(self, phase: str, percent: float) -> float:
        """Return a latency percentile of the live payments in one phase."""
        return latency_percentile([sample.latency_ms for sample in self.samples[phase]], percent)

    @property
    def p99_during_over_before(self) -> float:
        """The p99 latency of live payments during the payrolls, divided by the p99 before them."""
        return self.percentile_ms("during", 99) / self.percentile_ms("before", 99)


class _ScheduledPayment(NamedTuple):
    """A live payment and its scheduled start."""

    at_s: float
    row: Words
    """The packed transfer, shape (1, 16)."""
    number: int
    after: int | None
    """If this payment is a card capture, the sequence number of the scheduled payment that made its reservation.

    Otherwise None.
    """


class PayrollRun:
    """Runs the payroll workload once."""

    def __init__(
        self,
        sender: RetryingSender,
        cast: WorkloadAccounts,
        mix: MixGenerator,
        moved: ExpectedBalances,
        options: PayrollOptions,
        seed: int,
    ) -> None:
        self._sender, self._cast, self._mix, self._moved, self._options = sender, cast, mix, moved, options
        self._rng = np.random.default_rng([seed, 2])
        self._many_groups = len(set(cast.groups.tolist())) > 1
        self._completions: dict[int, asyncio.Future[None]] = {}
        self._samples: list[LatencySample] = []
        self._rows: list[Words] = []
        self._outcomes: list[Outcomes] = []

    async def run(self) -> PayrollResult:
        """Fund the accounts, warm up, and measure payment latency before, during and after the payrolls.

        Raise RuntimeError if a payment is refused.
        """
        options = self._options
        wages = self._build_wages()
        await self._fund(wages)
        starts_s, ends_s = options.phase_s, options.phase_s + options.during_s
        print_progress(f"live payments for {ends_s + options.phase_s:.0f} s, with payrolls after {starts_s:.0f} s")
        live_payments = self._schedule_live_payments(WARM_UP_S + ends_s + options.phase_s)
        sent_again = self._sender.sent_again
        _release_free_memory()
        started_s = time.perf_counter() + WARM_UP_S
        _, (wages_result, late_s) = await asyncio.gather(
            self._send_live_payments(live_payments, started_s), self._pay(wages, started_s + starts_s)
        )
        # This work waits for the last live payment, because it blocks the event loop and would count as latency.
        require_posted(wages_result.outcomes)
        self._moved.add(wages, wages_result.outcomes)
        self._moved.add([np.concatenate(self._rows)], [np.concatenate(self._outcomes)])
        ordered_samples = sorted(self._samples)
        bounds = {"before": (0.0, starts_s), "during": (starts_s, ends_s), "after": (ends_s, ends_s + options.phase_s)}
        samples = {
            name: [sample for sample in ordered_samples if begin <= sample.due_s < end]
            for name, (begin, end) in bounds.items()
        }
        if empty_phases := [name for name, phase_samples in samples.items() if not phase_samples]:
            raise RuntimeError(f"no live payment was due {empty_phases[0]} the payrolls: choose a higher --live-rate")
        payroll_count = wages_result.rows / len(self._cast.employees)
        return PayrollResult(
            samples, (starts_s, ends_s), wages_result, late_s, payroll_count, self._sender.sent_again - sent_again
        )

    async def _fund(self, wages: list[Words]) -> None:
        """Fund every employee, and give the employer enough to pay the wages."""
        employees = np.array(self._cast.employees)
        pairs = np.stack((np.full(len(employees), BANK), employees), axis=1)
        batches = [
            self._mix.build_posts(pair_chunk, np.full(len(pair_chunk), EMPLOYEE_FUNDS))
            for pair_chunk in np.array_split(pairs, -(-len(pairs) // BATCH_ROWS))
        ]
        money = sum(int(batch[:, 6].sum()) for batch in wages)
        batches.append(self._mix.build_posts(np.array([[BANK, EMPLOYER]]), np.array([money])))
        funding_result = await post_all(self._sender, batches, in_flight=self._options.in_flight)
        require_posted(funding_result.outcomes)
        self._moved.add(batches, funding_result.outcomes)

    def _build_wages(self) -> list[Words]:
        """Build enough wage batches to fill the payroll phase."""
        count = max(1, int(self._options.payroll_per_s * self._options.during_s))
        employees = np.resize(np.array(self._cast.employees), count)
        pairs = np.stack((np.full(count, EMPLOYER), employees), axis=1)
        return [
            self._mix.build_posts(pair_chunk, self._rng.integers(1, WAGE_MAX + 1, len(pair_chunk)))
            for pair_chunk in np.array_split(pairs, -(-count // BATCH_ROWS))
        ]

    async def _pay(self, wages: list[Words], start: float) -> tuple[SliceResult, float]:
        """Post the wage batches on schedule.

        Return their result, and the seconds from the last batch's scheduled start to its response.
        """
        await asyncio.sleep(start - time.perf_counter())
        rate = self._options.payroll_per_s
        wages_result = await post_all(self._sender, wages, in_flight=BATCHES_IN_FLIGHT_MAX, rate=rate)
        return wages_result, wages_result.seconds - (wages_result.rows - len(wages[-1])) / rate

    # -- live payments

    def _schedule_live_payments(self, length_s: float) -> list[_ScheduledPayment]:
        """Schedule the live payments with random arrivals at the configured rate, ordered by start time."""
        options = self._options
        count = int(options.live_per_s * length_s / (1 + options.cards))
        start_times_s = np.sort(self._rng.random(count) * length_s) - WARM_UP_S
        by_card = self._rng.random(count) < options.cards
        payments: list[_ScheduledPayment] = []
        for payment_number in range(count):
            payment = _ScheduledPayment(
                float(start_times_s[payment_number]),
                self._build_payment(card=bool(by_card[payment_number])),
                payment_number,
                None,
            )
            payments.append(payment)
            if by_card[payment_number]:
                captured_s = payment.at_s + options.capture_s
                payments.append(
                    _ScheduledPayment(
                        captured_s, self._mix.build_commits(payment.row), count + payment_number, payment_number
                    )
                )
        return sorted(payments, key=lambda scheduled_payment: (scheduled_payment.at_s, scheduled_payment.number))

    def _build_payment(self, *, card: bool) -> Words:
        """Build a payment to another employee, or a card reservation for a merchant."""
        groups, payers = self._cast.groups, self._cast.employees
        payees = self._cast.merchants if card else payers
        crosses = self._many_groups and self._rng.random() < self._options.crossing
        payer = payee = int(self._rng.integers(payers.start, payers.stop))
        for _ in range(TRIES_MAX):
            if payee != payer and (groups[payer] != groups[payee]) == crosses:
                break
            payee = int(self._rng.integers(payees.start, payees.stop))
        else:
            raise RuntimeError(NO_PARTNER)
        row = self._mix.build_posts(np.array([[payer, payee]]), self._rng.integers(1, AMOUNT_MAX + 1, 1))
        return build_reserves(row) if card else row

    async def _send_live_payments(self, live: list[_ScheduledPayment], started_s: float) -> None:
        """Start each payment at its scheduled time, and wait for all of them."""
        loop = asyncio.get_running_loop()
        self._completions = {payment.number: loop.create_future() for payment in live}
        # Garbage collection can pause this process for over 50 ms, which would count as engine latency.
        gc.freeze()
        payment_tasks: set[asyncio.Task[None]] = set()
        for payment in live:
            wait_s = started_s + payment.at_s - time.perf_counter()
            if wait_s > 0:
                await asyncio.sleep(wait_s)
            task = asyncio.create_task(self._send_payment(payment, started_s))
            payment_tasks.add(task)
            task.add_done_callback(partial(self._discard_if_successful, payment_tasks))
        await asyncio.gather(*payment_tasks)

    @staticmethod
    def _discard_if_successful(running: "set[asyncio.Task[None]]", task: "asyncio.Task[None]") -> None:
        """Drop a successful task to keep garbage collection cheap. Keep a failed task, so that its error is raised."""
        if not task.cancelled() and task.exception() is None:
            running.discard(task)

    async def _send_payment(self, payment: _ScheduledPayment, started_s: float) -> None:
        due_s = started_s + payment.at_s
        if payment.after is not None and not self._completions[payment.after].done():
            await self._completions[payment.after]
            due_s = max(due_s, time.perf_counter())
        outcomes = await self._sender.post(payment.row.tobytes())
        self._samples.append(LatencySample(payment.at_s, (time.perf_counter() - due_s) * 1e3))
        self._rows.append(payment.row)
        self._outcomes.append(outcomes)
        require_posted([outcomes])
        self._completions[payment.number].set_result(None)


def _release_free_memory() -> None:
    """Return the freed buffers of earlier workloads to the operating system.

    Protobuf does this after every 10,000 messages. During the measurement, that pause would count as engine latency.
    """
    if (malloc_trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        malloc_trim(0)


def require_posted(outcomes: Iterable[Outcomes]) -> None:
    """Raise RuntimeError unless every transfer was posted."""
    for row_outcomes in outcomes:
        wrong_outcomes = row_outcomes[row_outcomes != Outcome.POSTED]
        if len(wrong_outcomes):
            raise RuntimeError(
                f"{len(wrong_outcomes)} transfers were not posted: outcomes {np.unique(wrong_outcomes).tolist()}"
            )
