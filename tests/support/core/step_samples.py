"""Sample steps of cross-group transactions."""

from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps
from tests.support.core.protocol_rows import laid_out, row

A, B, C = 0, 1, 2


def runs_of_batched_steps() -> StepRecord:
    """Return steps that encode as three runs, which differ in their groups or in their step, time and amounts."""
    chains = [laid_out(row(f"run{number}", amount=7), sides=((A, B if number < 2 else C),)) for number in range(5)]
    orders = [
        *(StepCommand(Step.RESERVE, A, chain) for chain in chains[:4]),
        StepCommand(Step.COMMIT, A, chains[4], (3,), (2,)),
    ]
    return build_steps(orders, [50, 50, 50, 50, 0])._replace(compact=True)


def decided_one_after_another() -> StepRecord:
    """Return COMMIT steps with consecutive, separate and equal decision times, followed by one RELEASE."""
    chains = [laid_out(row(f"run{number}", amount=7), sides=((A, B),)) for number in range(8)]
    orders = [*(StepCommand(Step.COMMIT, A, chain) for chain in chains[:7]), StepCommand(Step.RELEASE, A, chains[7])]
    return build_steps(orders, [50, 51, 52, 53, 60, 70, 70, 0])._replace(compact=True)
