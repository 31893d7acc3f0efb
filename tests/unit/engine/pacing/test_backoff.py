from engine.pacing.backoff import STABLE_UPTIME_S, Backoff, RestartPolicy


def test_pauses_double_up_to_their_limit_and_start_again_after_a_reset():
    backoff = Backoff(1, 5)
    assert [backoff.take_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert (backoff.next_s, backoff.take_s(), backoff.next_s) == (1, 1, 2)


def test_process_that_ran_for_long_is_restarted_at_once_and_its_earlier_crashes_are_forgotten():
    policy = RestartPolicy()
    uptimes_s = [1, 1, 1, STABLE_UPTIME_S + 1, 1]
    assert [policy.choose_pause_s(uptime_s) for uptime_s in uptimes_s] == [0.1, 0.2, 0.4, 0.0, 0.1]
