"""Arranges generated contests as a scenario, by choosing routers, deadlines, cancellations and interruptions."""

import random
from dataclasses import replace
from typing import Final

from chaos.generator.contests import ContestGenerator, Theme
from chaos.generator.features import FIRST_LOCK_SEED, Feature, add_lending, draw_features
from chaos.generator.operations import Act, Lock, Wait
from tests.checker.limits import draw_limits
from tests.checker.model import LedgerModel
from tests.checker.scenario import Action, Audit, Interruption, Operation, Scenario, Start
from tests.equality.cluster import OTHER_ROUTER, ROUTER

FEATURES: Final = frozenset(
    {
        Feature.RESERVATIONS,
        Feature.ADJUSTMENTS,
        Feature.REVERSALS,
        Feature.CHAINS,
        Feature.BATCHES,
        Feature.BALANCING,
        Feature.SOURCES,
        Feature.FORCE,
        Feature.VELOCITY_LIMITS,
        Feature.UNIQUE_IDS,
    }
)
CONTESTS: Final = 5
SMALL_THEMES: Final = [theme for theme in Theme if theme is not Theme.FLOODS]
"""The themes that any seed may use. A flood costs several times as much as another contest."""
JITTERS_MS: Final = (0, 10, 30)
SHORT_TIMES_MS: Final = (1, 2, 3, 4, 6, 8, 12, 16, 25, 60)
"""The times after which an impatient caller gives up. An undisturbed request takes 5 to 30 ms."""


def get_theme(seed: int) -> Theme:
    """Return the theme of most of a seed's contests. Consecutive seeds take the themes in turn."""
    return list(Theme)[seed % len(Theme)]


def generate_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, model, theme = random.Random(seed), LedgerModel(), get_theme(seed)
    features, groups = draw_features(rng, FEATURES, chance=0.6 if theme is Theme.MIXED else 0.2), rng.choice((2, 2, 3))
    if rng.random() < (0.8 if theme is Theme.FLOODS else 0.3):
        features = features._replace(enabled=features.enabled | {Feature.SPLITS})
    if seed >= FIRST_LOCK_SEED:
        features = features._replace(enabled=features.enabled | {Feature.VALUE_DATES})
    # Consecutive seeds take the themes in turn, so the focus must change more slowly to meet every theme.
    features = add_lending(features, seed, turn=seed // len(Theme))
    contests = ContestGenerator(rng, features, groups, model)
    impatience, interruption_chance = rng.choice(((0, 0), (0, 0), (0, 0), (0.3, 0), (0.5, 0), (0.1, 0.5)))
    if theme is Theme.FLOODS:  # Dozens of abandoned calls would be too many for the search for an order.
        impatience /= 10
    overload_percent = 10 * (rng.random() < (0.9 if theme is Theme.FLOODS else 0.1))
    jitter_ms = rng.choice(JITTERS_MS[theme is Theme.FLOODS :])  # Only a slow group makes a router combine requests.
    unique_ids = Feature.UNIQUE_IDS in features.enabled
    settings = Scenario(groups, (), unique_ids, draw_limits(seed), jitter_ms, overload_percent)
    may_fail = bool(impatience) or settings.may_shed_load
    operations: list[Operation] = []

    def add(operation: Operation) -> None:
        operations.append(operation)
        model.predict(operation.command)
        contests.transfers.note_sent(operation.command)

    for contest_index in range(1 if theme is Theme.FLOODS else CONTESTS):
        if may_fail and contest_index:
            add(Operation(Audit()))
        contest_theme = rng.choice(SMALL_THEMES) if contest_index and rng.random() < 0.2 else theme
        for command in contests.prepare_wallets(contest_theme):
            add(Operation(command, rng.choice((ROUTER, OTHER_ROUTER))))
        preparation, callers = contests.draw_contest(contest_theme)
        if seed >= FIRST_LOCK_SEED and rng.random() < 0.5:
            callers.append(contests.draw_lock_change())
        for command in preparation:
            add(Operation(command, rng.choice((ROUTER, OTHER_ROUTER))))
        if rng.random() < 0.5:  # The routers send their last commits meanwhile.
            add(Operation(Wait(0.15)))
        # The callers of one router share its requests to the groups.
        routers = (ROUTER,) if rng.random() < (0.8 if theme is Theme.FLOODS else 0.2) else (ROUTER, OTHER_ROUTER)
        first = len(operations)
        for commands in callers:
            pauses = [Wait(rng.choice(SHORT_TIMES_MS[:7]) / 1000)] * (rng.random() < 0.15)
            for index, command in enumerate(pauses + commands):
                start = Start.SAME_CALLER if index else Start.NEW_CALLER
                add(
                    replace(
                        _draw_operation(rng, command, rng.choice(routers), impatience, may_fail=may_fail), start=start
                    )
                )
        interruption = None
        if rng.random() < interruption_chance:
            interruption = Interruption(rng.choice(list(Action)), rng.randint(1, 8), (Operation(Wait(0.1)),))
        operations[first] = replace(operations[first], start=Start.NEW_ROUND, interruption=interruption)
    return replace(settings, operations=tuple(operations))


def _draw_operation(rng: random.Random, command: Act, router: str, impatience: float, *, may_fail: bool) -> Operation:
    """Choose how to send a command. `impatience` is the probability that the caller cuts its first attempt short."""
    if isinstance(command, Wait | Lock):
        return Operation(command)
    operation = Operation(command, router, is_sent_once=may_fail and rng.random() < 0.6)
    if rng.random() < impatience:
        return replace(operation, **{rng.choice(("timeout_ms", "cancel_ms")): rng.choice(SHORT_TIMES_MS)})
    return operation
