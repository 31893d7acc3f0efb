"""The checker's modes, and the faults that can be planted in any of them."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final, NamedTuple
from unittest import mock

from tests.checker import generated_ids, runner
from tests.checker.approvals import planted_faults as approval_faults
from tests.checker.approvals.runner import run_with_proposals
from tests.checker.arrays import planted_faults as array_faults
from tests.checker.arrays.routers import run_with_arrays
from tests.checker.busy import planted_faults as busy_faults
from tests.checker.busy import schedules as busy
from tests.checker.capacity import operator
from tests.checker.capacity import planted_faults as capacity_faults
from tests.checker.capacity import schedules as capacity
from tests.checker.clocks import planted_faults as clock_faults
from tests.checker.clocks import schedules as clocks
from tests.checker.clocks.apart import run_apart
from tests.checker.contention import planted_faults as contention_faults
from tests.checker.contention import schedules as contention
from tests.checker.controls import planted_faults as control_faults
from tests.checker.controls import schedules as controls
from tests.checker.direct import planted_faults as direct_faults
from tests.checker.direct import schedules as direct
from tests.checker.disasters import histories as disasters
from tests.checker.disasters import planted_faults as disaster_faults
from tests.checker.disasters.runner import run_disasters
from tests.checker.history import History
from tests.checker.interleavings import planted_faults as interleaving_faults
from tests.checker.interleavings import schedules as interleavings
from tests.checker.known_differences import Mismatch, find_known_difference
from tests.checker.lifecycle import histories as lifecycle
from tests.checker.lifecycle import planted_faults as lifecycle_faults
from tests.checker.lifecycle.runner import find_violation
from tests.checker.owners import planted_faults as owner_faults
from tests.checker.owners.callers import limit_callers
from tests.checker.payments import planted_faults as payment_faults
from tests.checker.payments import schedules as payments
from tests.checker.payments.books import run_disasters_with_payments
from tests.checker.payments.runner import run_payments
from tests.checker.pins import planted_faults as pin_faults
from tests.checker.pins import schedules as pins
from tests.checker.placements import histories as placements
from tests.checker.placements.comparing import compare_placements
from tests.checker.routes import planted_faults as route_faults
from tests.checker.routes import retries
from tests.checker.routes import schedules as routes
from tests.checker.scenario import Scenario
from tests.checker.services import planted_faults as service_faults
from tests.checker.services.runner import run_services
from tests.checker.shared import schedules as shared
from tests.checker.strays.client import run_with_strays
from tests.support.load import run_loaded


class Mode(NamedTuple):
    """A way to draw a seed's scenario, and to run it."""

    generate: Callable[[int], Scenario]
    run: Callable[[Scenario, int], Iterable[History]]
    """Yields the checked history of each run. The seed determines the delays of all messages."""

    def check(self, scenario: Scenario, seed: int) -> History:
        """Return the first run with a violation, or else the last run, with the known differences of all runs."""
        known = set[str]()
        for history in self._run_with_owners(scenario, seed):
            mismatch = Mismatch(None, str(history.violation), "", list(scenario.commands()))
            if history.violation and (difference := find_known_difference(mismatch)):
                history.violation = None
                known.add(difference.name)
            known = history.known = known | history.known
            if history.violation is not None:
                break
        return history

    def _run_with_owners(self, scenario: Scenario, seed: int) -> Iterator[History]:
        with limit_callers(seed):
            yield from self.run(scenario, seed)


def _run_lifecycle(scenario: Scenario, seed: int) -> list[History]:
    return [History(scenario, violation=find_violation(scenario, seed))]


_sweep_with_strays: Final = partial(run_with_strays, runner.sweep)
MODES: Final = {
    "contention": Mode(contention.generate_scenario, runner.sweep),
    "direct-contention": Mode(partial(direct.generate_scenario, contention.generate_scenario), runner.sweep),
    "direct-disasters": Mode(partial(direct.generate_scenario, disasters.generate_scenario), run_disasters),
    "direct-lifecycle": Mode(direct.generate_lifecycle, _run_lifecycle),
    "direct-pins": Mode(partial(pins.generate_scenario, routes.generate_scenario, is_direct=True), runner.sweep),
    "direct-routes": Mode(partial(direct.generate_scenario, routes.generate_scenario), runner.sweep),
    "disasters": Mode(disasters.generate_scenario, run_disasters),
    "interleavings": Mode(interleavings.generate_scenario, runner.sweep),
    "lifecycle": Mode(lifecycle.generate_scenario, _run_lifecycle),
    "pins": Mode(partial(pins.generate_scenario, routes.generate_scenario), runner.sweep),
    "pins-lifecycle": Mode(partial(pins.generate_scenario, routes.generate_sequential_scenario), _run_lifecycle),
    "placements": Mode(placements.generate_scenario, compare_placements),
    "retries": Mode(retries.generate_scenario, runner.sweep),
    "routes": Mode(routes.generate_scenario, runner.sweep),
    "routes-lifecycle": Mode(routes.generate_sequential_scenario, _run_lifecycle),
    "shared": Mode(shared.generate_scenario, runner.sweep),
    "stray-contention": Mode(contention.generate_scenario, _sweep_with_strays),
    "stray-disasters": Mode(disasters.generate_scenario, partial(run_with_strays, run_disasters)),
    "stray-interleavings": Mode(interleavings.generate_scenario, _sweep_with_strays),
    "stray-lifecycle": Mode(lifecycle.generate_scenario, partial(run_with_strays, _run_lifecycle)),
    "stray-retries": Mode(partial(retries.generate_scenario, has_one_sender=False), _sweep_with_strays),
    "stray-routes": Mode(routes.generate_scenario, _sweep_with_strays),
}
MODES.update(
    {
        f"generated-{name}": Mode(
            partial(generated_ids.generate_scenario, mode.generate), partial(generated_ids.run, mode.run)
        )
        for name, mode in MODES.items()
        if name != "placements"  # That mode runs each scenario under several layouts.
    }
)
MODES.update(
    {
        f"tiny-{name}": Mode(partial(capacity.generate_scenario, mode.generate), partial(operator.run, mode.run))
        for name, mode in MODES.items()
        if name != "placements"  # That mode compares responses, including their faults, with those of one group.
    }
)
MODES.update(
    {f"array-{name}": Mode(mode.generate, partial(run_with_arrays, mode.run)) for name, mode in list(MODES.items())}
)
MODES["busy"] = Mode(busy.generate_scenario, runner.sweep)
MODES["array-busy"] = Mode(busy.generate_scenario, partial(run_with_arrays, runner.sweep))
MODES["payments"] = Mode(payments.generate_scenario, run_payments)
MODES["services"] = Mode(payments.generate_scenario, run_services)
MODES["array-payments"] = Mode(payments.generate_scenario, partial(run_with_arrays, run_payments))
MODES["payments-contention"] = Mode(partial(payments.add_payments, contention.generate_scenario), run_payments)
MODES["payments-disasters"] = Mode(
    partial(payments.add_payments, disasters.generate_scenario), run_disasters_with_payments
)
MODES.update(
    {
        f"approvals-{name}": Mode(MODES[name].generate, partial(run_with_proposals, MODES[name].run))
        for name in ("disasters", "payments-disasters")
    }
)
MODES["controls"] = Mode(partial(clocks.generate_scenario, controls.generate_scenario), runner.sweep)
MODES.update(
    {
        f"clocks-{name}": Mode(partial(clocks.generate_scenario_with_step, MODES[name].generate), runner.sweep)
        for name in ("contention", "direct-contention", "routes", "shared")
    }
)
MODES.update(
    {
        f"apart-{name}": Mode(
            partial(clocks.generate_apart_scenario, MODES[name].generate), partial(run_apart, MODES[name].run)
        )
        for name in ("contention", "array-contention", "direct-contention", "interleavings", "routes", "shared")
    }
)
MODES.update({f"loaded-{name}": Mode(mode.generate, partial(run_loaded, mode.run)) for name, mode in MODES.items()})
PLANTED_FAULTS: Final = {
    **approval_faults.PLANTED_FAULTS,
    **array_faults.PLANTED_FAULTS,
    **busy_faults.PLANTED_FAULTS,
    **clock_faults.PLANTED_FAULTS,
    **clock_faults.APART_FAULTS,
    **control_faults.PLANTED_FAULTS,
    **capacity_faults.PLANTED_FAULTS,
    **contention_faults.PLANTED_FAULTS,
    **direct_faults.PLANTED_FAULTS,
    **disaster_faults.PLANTED_FAULTS,
    **generated_ids.PLANTED_FAULTS,
    **interleaving_faults.PLANTED_FAULTS,
    **lifecycle_faults.PLANTED_FAULTS,
    **owner_faults.PLANTED_FAULTS,
    **payment_faults.PLANTED_FAULTS,
    **pin_faults.PLANTED_FAULTS,
    **route_faults.PLANTED_FAULTS,
    **service_faults.PLANTED_FAULTS,
}


@contextmanager
def plant(name: str | None) -> Iterator[None]:
    """Revert the fix of a fault inside the block. `None` plants nothing."""
    with ExitStack() as patches:
        for target, replacement in PLANTED_FAULTS[name].items() if name else ():
            patches.enter_context(mock.patch(target, replacement))
        yield
