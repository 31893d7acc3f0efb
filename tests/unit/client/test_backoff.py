"""Tests the client's exponential backoff."""

from postingengine.backoff import Backoff


def test_pause_doubles_up_to_its_limit_and_starts_again_after_a_reset() -> None:
    backoff = Backoff(1.0, 5.0)
    assert [backoff.next_pause_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_pause_s() == 1


def test_pause_stays_at_its_limit_after_any_number_of_failures() -> None:
    assert Backoff(0.02, 0.5, failures=10**6).next_pause_s() == 0.5
