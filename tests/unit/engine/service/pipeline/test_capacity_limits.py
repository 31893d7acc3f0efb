from engine.config import LimitsConfig
from engine.core.bounds import ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX
from engine.service.pipeline.capacity import choose_table_limits


def test_default_limits_are_those_of_the_sizing_page() -> None:
    def in_millions(memory_bytes: int) -> list[float]:
        return [round(rows / 1e6, 1) for rows in choose_table_limits(LimitsConfig(), memory_bytes)]

    assert in_millions(1 << 30) == [1.0, 0.4, 0.1]
    assert in_millions(2 << 30) == [2.0, 0.7, 0.2]
    assert in_millions(8 << 30) == [14.1, 5.1, 1.2]
    assert choose_table_limits(LimitsConfig(), 1 << 40) == (ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX)


def test_configured_limit_replaces_only_its_own_default() -> None:
    defaults = choose_table_limits(LimitsConfig(), 2 << 30)
    limits = choose_table_limits(LimitsConfig(open_reservations_max=9_000_000), 2 << 30)
    assert limits == defaults._replace(open_reservations=9_000_000)
