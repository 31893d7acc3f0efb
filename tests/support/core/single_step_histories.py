"""Records random histories in which each log record has one step."""

from pathlib import Path
from random import Random

from engine import short_path
from engine.core.cross_group.step_record import StepRecord
from tests.support.core.step_histories import StepHistory, settings
from tests.support.storage.histories import TINY
from tests.support.storage.stored_twins import StoredTwins

RECORDS = 400


class SingleStepHistory(StepHistory):
    """Generates records with one step each."""

    def steps(self) -> StepRecord:
        return self.step()._replace(compact=True)


def record_general_path(
    folder: Path, seed: int, history_type: type[SingleStepHistory] = SingleStepHistory
) -> list[tuple[bytes, object, bytes]]:
    """Apply a random history on the general path, and return each record with its results and state hash."""
    random = Random(seed)
    with short_path.using(short_path.NEVER):
        twins = StoredTwins(folder, TINY, random)
        history = history_type(random, twins.model)
        twins.settings(settings(), history.next_time())
        twins.apply(history.opening(), history.next_time())
        for _ in range(RECORDS):
            if history.chance(8):
                twins.apply(history.batch(), history.next_time())
            else:
                twins.apply_steps(history.steps(), history.next_time())
        twins.release()
    return twins._log
