"""Tests that the history validator accepts short histories that are ambiguous and rejects those that are impossible."""

import pytest

from chaos.history import (
    BALANCES,
    EVENTS,
    HOLDS,
    OWN,
    POST,
    STALE,
    STATEMENT,
    History,
    LegResult,
    ObservedBalance,
    ObservedReservation,
    RecordedEvent,
    RecordedLeg,
    RecordedStatementLine,
    RunAccount,
)
from chaos.judge import Promise, Verdict, judge
from tests.support.chaos.histories import ACCOUNTS, PAYMENT, call, judged


@pytest.mark.parametrize("outcome", ["DEBIT_ACCOUNT_FROZEN", "CREDIT_ACCOUNT_CLOSED", "DEBIT_DAY_MAX_EXCEEDED"])
def test_history_checker_treats_refusals_due_to_external_account_changes_as_unverified(outcome: str) -> None:
    found = judged(call(1, POST, [LegResult(outcome, 17, 0, 1, False)], legs=(PAYMENT,)))
    assert not found.broken
    account = "b" if outcome.startswith("DEBIT") else "a"
    assert any(f"{account} refused 1 payments as {outcome}" in one for one in found.unverified)


@pytest.mark.parametrize(
    ("day_max", "second", "broken"),
    [
        (200, "POSTED", []),
        (199, "POSTED", [Promise.LIMIT]),
        (199, "DEBIT_DAY_MAX_EXCEEDED", []),
        (200, "DEBIT_DAY_MAX_EXCEEDED", [Promise.REFUSAL]),
    ],
)
def test_validator_checks_the_daily_velocity_limit_exactly(day_max: int, second: str, broken: list[Promise]) -> None:
    calls = [
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)),
        call(2, POST, [LegResult(second, 18, 0, 2, False)], legs=(PAYMENT._replace(id="02" * 16),)),
    ]
    found = judge(History("r", ACCOUNTS | {"b": ACCOUNTS["b"]._replace(day_max=day_max)}, calls))
    assert list(found.broken) == broken
    assert not any("changed outside the run" in one for one in found.unverified)


def test_history_checker_flags_a_refusal_that_the_workload_could_not_have_caused() -> None:
    found = judged(call(1, POST, [LegResult("DAY_CLOSED", 17, 0, 1, False)], legs=(PAYMENT,)))
    assert Promise.REFUSAL in found.broken


def test_history_checker_treats_an_externally_granted_overdraft_as_unverified_not_a_violation() -> None:
    spent = PAYMENT._replace(debit="a", credit="b")
    lines = [RecordedStatementLine(spent.id, "DEBIT", 100, -100, 17, 0, 1)]
    found = judged(
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(spent,)),
        call(2, BALANCES, [ObservedBalance(100, 0, 0, 0, 400, 500)], names=("a",)),
        call(3, STATEMENT, lines, names=("a",)),
    )
    assert not found.broken
    assert any("a may go below zero" in one for one in found.unverified), "an engine that lets it do so tells the same"


def test_history_checker_skips_the_available_balance_check_for_a_split_account() -> None:
    assert not judged(call(1, BALANCES, [ObservedBalance(0, 0, 0, 0, 7, None)], names=("b",))).broken
    assert Promise.SUMS in judged(call(1, BALANCES, [ObservedBalance(0, 0, 0, 0, 7, 0)], names=("b",))).broken


@pytest.mark.parametrize(("rest", "is_broken"), [(100, False), (70, False), (69, True), (101, True)])
def test_history_checker_flags_a_remaining_reservation_amount_that_no_possible_commit_explains(
    rest: int, is_broken: bool
) -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100)
    part = RecordedLeg("03" * 16, "COMMIT", "b", "a", 30, hold.id, keep_rest=True)
    committing = call(2, POST, [], legs=(part,))
    committing.result = None
    found = judged(
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,)),
        committing,
        call(3, HOLDS, [ObservedReservation("OPEN", rest)], names=(hold.id,)),
    )
    assert (Promise.SUMS in found.broken) is is_broken


FULL, PART, REST = ("COMMIT", 100, False), ("COMMIT", 30, True), ("COMMIT", 70, True)
RELEASE = ("RELEASE", 0, False)
POSTED, LATE, LOST = "POSTED", "RESERVATION_EXPIRED", None


@pytest.mark.parametrize(
    ("followers", "right"),
    [
        ([], {"EXPIRED"}),
        ([(FULL, POSTED)], {"COMMITTED"}),
        ([(FULL, LATE)], {"EXPIRED"}),
        ([(FULL, LOST)], {"COMMITTED", "EXPIRED"}),
        ([(RELEASE, POSTED)], {"RELEASED"}),
        ([(RELEASE, LATE)], {"EXPIRED"}),
        ([(RELEASE, LOST)], {"RELEASED", "EXPIRED"}),
        ([(PART, POSTED)], {"EXPIRED"}),
        ([(PART, LOST)], {"EXPIRED"}),
        ([(PART, POSTED), (REST, POSTED)], {"COMMITTED"}),
        ([(PART, POSTED), (REST, LOST)], {"COMMITTED", "EXPIRED"}),
        ([(PART, POSTED), (REST, LATE)], {"EXPIRED"}),
        ([(PART, POSTED), (RELEASE, POSTED)], {"RELEASED"}),
        ([(PART, POSTED), (RELEASE, LOST)], {"RELEASED", "EXPIRED"}),
        ([(PART, POSTED), (FULL, LOST), (RELEASE, LOST)], {"COMMITTED", "RELEASED", "EXPIRED"}),
    ],
)
def test_history_checker_flags_a_final_reservation_state_that_its_commits_and_releases_rule_out(
    followers: list[tuple[tuple[str, int, bool], str | None]], right: set[str]
) -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=9)
    calls = [call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,))]
    for number, ((kind, amount, keeps), outcome) in enumerate(followers, 2):
        leg = RecordedLeg(f"1{number}" * 16, kind, "b", "a", amount, hold.id, keep_rest=keeps)
        booked_ns = 10**10 if outcome == LATE else 18
        calls.append(call(number, POST, [LegResult(outcome or "", booked_ns, 0, number, False)], legs=(leg,)))
        if outcome is None:
            calls[-1].result = None
    for end in ("COMMITTED", "RELEASED", "EXPIRED"):
        found = judged(*calls, call(9, HOLDS, [ObservedReservation(end, 0)], names=(hold.id,)))
        assert (set(found.broken) == set()) is (end in right), (end, found.samples)


@pytest.mark.parametrize(
    ("followers", "most"),
    [
        ([(FULL, POSTED)], 0),
        ([(RELEASE, POSTED)], 0),
        ([(PART, POSTED), (REST, POSTED)], 0),
        ([(PART, POSTED), (RELEASE, POSTED)], 0),
        ([(PART, POSTED)], 70),
        ([(PART, POSTED), (REST, LOST)], 70),
        ([(FULL, LOST)], 100),
        ([(RELEASE, LOST)], 100),
        ([(FULL, LATE)], 100),
    ],
)
@pytest.mark.parametrize("expires_s", [0, 9])
def test_reservation_read_must_reflect_previously_acknowledged_transfers(
    followers: list[tuple[tuple[str, int, bool], str | None]], most: int, expires_s: int
) -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=expires_s)
    calls = [call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,))]
    for number, ((kind, amount, keeps), outcome) in enumerate(followers, 2):
        leg = RecordedLeg(f"1{number}" * 16, kind, "b", "a", amount, hold.id, keep_rest=keeps)
        calls.append(call(number, POST, [LegResult(outcome or "", 10**10, 0, number, False)], legs=(leg,)))
        if outcome is None:
            calls[-1].result = None
    for rest in (30, 70, 100):
        look = call(9, HOLDS, [ObservedReservation("OPEN", rest)], names=(hold.id,))
        assert (Promise.READ in judged(*calls, look).broken) is (rest > most), rest
        look.sent_ns = 0  # before any answer
        assert Promise.READ not in judged(*calls, look).broken
    second = call(8, POST, [], legs=(hold._replace(amount=900),))
    second.result = None
    assert (
        Promise.READ
        not in judged(*calls, second, call(9, HOLDS, [ObservedReservation("OPEN", 100)], names=(hold.id,))).broken
    )


def test_history_checker_lets_a_reservation_read_omit_a_partial_commit_only_after_the_expiry_time() -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=9)
    part = RecordedLeg("03" * 16, "COMMIT", "b", "a", 30, hold.id, keep_rest=True)
    look = call(3, HOLDS, [ObservedReservation("OPEN", 100)], names=(hold.id,))
    posts = [
        call(n, POST, [LegResult("POSTED", 17, 0, n, False)], legs=(leg,)) for n, leg in enumerate((hold, part), 1)
    ]
    assert Promise.READ in judged(*posts, look).broken
    look.sent_ns = look.responded_ns = 10 * 10**9
    assert not judged(*posts, look).broken


def test_lost_transfer_violation_is_listed_before_a_timestamp_violation() -> None:
    told = [LegResult("POSTED", 17, 0, 1, False)]
    found = judged(
        call(1, POST, told, legs=(PAYMENT,)),
        call(2, POST, [told[0]._replace(timestamp=18, replayed=True)], legs=(PAYMENT,)),
        call(3, STATEMENT, [], names=("a",)),
        call(4, STATEMENT, [], names=("b",)),
    )
    assert list(found.broken) == [Promise.KEPT, Promise.TIME]


@pytest.mark.parametrize("is_cut", [True, False])
def test_history_checker_flags_a_booked_payment_nobody_sent_unless_the_history_is_truncated(is_cut: bool) -> None:
    lines = [RecordedStatementLine("07" * 16, "CREDIT", 100, 100, 17, 0, 1)]
    refused = call(2, POST, [LegResult("INSUFFICIENT_FUNDS", 18, 0, 2, False)], legs=(PAYMENT._replace(debit="a"),))
    calls = [refused, call(3, STATEMENT, lines, names=("a",)), call(4, STATEMENT, [], names=("b",))]
    found = judge(History("r", ACCOUNTS, calls, load_ended_ns=25, was_interrupted=is_cut))
    assert (Promise.MONEY in found.broken) is not is_cut
    assert any("is missing 1 transfers" in one for one in found.unverified) is is_cut


def test_history_checker_flags_a_reservation_that_exists_despite_a_definite_failure_response() -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100)
    denied = call(1, POST, [], legs=(hold,))
    denied.result, denied.unknown = None, False
    found = judged(denied, call(2, HOLDS, [ObservedReservation("OPEN", 100)], names=(hold.id,)))
    assert list(found.broken) == [Promise.OUTCOME, Promise.REJECTED, Promise.SERIAL]
    assert "was answered with an error saying that nothing was logged, but is OPEN" in found.samples[0].description
    assert not judged(denied, call(2, HOLDS, [ObservedReservation("NONE", 0)], names=(hold.id,))).broken


@pytest.mark.parametrize(("after_s", "is_broken"), [(59, False), (61, True)])
def test_reservation_open_long_after_its_expiry_is_a_violation(after_s: int, is_broken: bool) -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=4)
    look = call(3, HOLDS, [ObservedReservation("OPEN", 100)], names=(hold.id,))
    look.sent_ns = look.responded_ns = (2 * hold.expires_s + after_s) * 10**9 + 100
    found = judged(call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,)), look)
    assert (Promise.HOLD in found.broken) is is_broken
    assert any("still open" in one for one in found.unverified) is not is_broken


def test_reservations_still_open_at_the_end_are_reported_in_one_note() -> None:
    holds = [RecordedLeg(f"0{number}" * 16, "RESERVE", "b", "a", 100, expires_s=9) for number in (2, 3)]
    posts = [
        call(number, POST, [LegResult("POSTED", 17, 0, number, False)], legs=(hold,))
        for number, hold in enumerate(holds)
    ]
    found = judged(
        *posts, call(3, HOLDS, [ObservedReservation("OPEN", 100)] * 2, names=tuple(hold.id for hold in holds))
    )
    assert [one for one in found.unverified if "still open" in one] == [
        f"2 holds still open when the run ended, {holds[0].id} for example; they may yet end in time"
    ]


def test_entry_on_an_account_outside_the_payment_is_a_violation() -> None:
    third = {**ACCOUNTS, "c": RunAccount("0c" * 16)}
    credit = [RecordedStatementLine(PAYMENT.id, "CREDIT", 100, 100, 17, 0, 1)]
    debit = [RecordedStatementLine(PAYMENT.id, "DEBIT", 100, -100, 17, 0, 1)]
    for others, is_broken in (([], False), (credit, True), (debit, True)):
        calls = [
            call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)),
            *(
                call(number, STATEMENT, lines, names=(name,))
                for number, (name, lines) in enumerate({"a": credit, "b": debit, "c": others}.items(), 2)
            ),
        ]
        assert (Promise.MONEY in judge(History("r", third, calls)).broken) is is_broken


def test_history_checker_marks_a_transfer_acknowledged_after_the_final_statement_read_as_unverified() -> None:
    found = judged(
        call(1, STATEMENT, [], names=("a",)),
        call(2, STATEMENT, [], names=("b",)),
        call(3, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)),
    )
    assert (found.verdict, found.broken) == (Verdict.UNKNOWN, {})
    assert any("1 transfers were answered after the statements had been read" in one for one in found.unverified)


def test_history_checker_marks_a_reservation_that_was_never_read_back_as_unverified() -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=9)
    made = call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,))
    assert any("1 holds were never read" in one for one in judged(made).unverified)
    seen = judged(made, call(2, HOLDS, [ObservedReservation("EXPIRED", 0)], names=(hold.id,)))
    assert not any("never read" in one for one in seen.unverified)


@pytest.mark.parametrize(("kind", "is_broken"), [("POST", False), ("COMMIT", True)])
def test_commit_refused_for_insufficient_funds_is_a_violation(kind: str, is_broken: bool) -> None:
    hold = RecordedLeg("02" * 16, "RESERVE", "a", "b", 100)
    leg = RecordedLeg("03" * 16, kind, "a", "b", 100, hold.id if kind == "COMMIT" else "")
    found = judged(
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,)),
        call(2, POST, [LegResult("INSUFFICIENT_FUNDS", 18, 0, 2, False)], legs=(leg,)),
    )
    assert (Promise.REFUSAL in found.broken) is is_broken


@pytest.mark.parametrize(("time_ns", "is_broken"), [(18, False), (16, True)])
def test_journal_timestamps_out_of_position_order_are_a_violation(time_ns: int, is_broken: bool) -> None:
    later = PAYMENT._replace(id="02" * 16)
    found = judged(
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)),
        call(2, POST, [LegResult("POSTED", time_ns, 0, 2, False)], legs=(later,)),
    )
    assert (Promise.ORDER in found.broken) is is_broken


@pytest.mark.parametrize(
    ("asked_ns", "is_known", "is_broken"), [(14, False, False), (16, False, True), (16, True, False)]
)
def test_replayed_flag_is_required_only_on_retries_after_the_first_response(
    asked_ns: int, is_known: bool, is_broken: bool
) -> None:
    again = call(2, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,))
    again.sent_ns = asked_ns
    found = judged(call(1, POST, [LegResult("POSTED", 17, 0, 1, is_known)], legs=(PAYMENT,)), again)
    assert (Promise.MARK in found.broken) is is_broken


@pytest.mark.parametrize(("group", "is_broken"), [(0, True), (1, False)])
def test_history_checker_lets_a_retry_report_another_journal_position_only_on_another_group(
    group: int, is_broken: bool
) -> None:
    found = judged(
        call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)),
        call(2, POST, [LegResult("POSTED", 17, group, 2, True)], legs=(PAYMENT,)),
        call(3, EVENTS, []),
    )
    assert (Promise.PLACE in found.broken) is is_broken


def event(position: int, id: str = PAYMENT.id, outcome: str = "POSTED", amount: int = 100) -> RecordedEvent:
    return RecordedEvent(id, "POST", outcome, amount, 17, 0, position)


@pytest.mark.parametrize(
    ("events", "broken"),
    [
        ([event(1)], set()),
        ([event(1), RecordedEvent("02" * 16, "EXPIRE", "POSTED", 3, 18, 0, 2)], set()),
        ([], {Promise.TOLD}),
        ([event(1), event(1)], {Promise.TOLD}),
        ([event(1), event(2)], {Promise.TOLD}),
        ([event(2, "02" * 16), event(1)], {Promise.TOLD}),
        ([event(2)], {Promise.PLACE}),
        ([event(1, amount=101)], {Promise.PLACE}),
        ([event(1, outcome="INSUFFICIENT_FUNDS")], {Promise.PLACE}),
    ],
)
def test_subscriber_events_must_match_acknowledged_outcomes(events: list[RecordedEvent], broken: set[Promise]) -> None:
    following = call(2, EVENTS, events)
    following.pages = events
    found = judged(call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,)), following)
    assert set(found.broken) == broken


def test_history_checker_flags_an_unfinished_subscription_only_if_the_server_rejected_it() -> None:
    following = call(2, EVENTS, [])
    following.result = None
    posted = call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,))
    found = judged(posted, following)
    assert not found.broken
    assert any("a subscriber had not received all events" in one for one in found.unverified)
    following.fault, following.unknown = "past the end", False
    assert set(judged(posted, following).broken) == {Promise.TOLD}


@pytest.mark.parametrize(("do", "through", "is_broken"), [(OWN, 0, True), (OWN, 1, False), (STALE, 0, True)])
def test_read_must_include_own_writes_and_respect_its_reported_staleness(
    do: str, through: int, is_broken: bool
) -> None:
    look = call(2, do, [ObservedBalance(0, 0, 0, 0, 0, 0, 0)], names=("a",))
    look.server_number, look.sent_ns = through, 10**9
    posted = call(1, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(PAYMENT,))
    assert (Promise.READ in judged(posted, look).broken) is is_broken
    look.result = [ObservedBalance(0, 0, 0, 0, 0, 0, 10**3)]
    assert (Promise.READ in judged(posted, look).broken) is (is_broken and do == OWN)


@pytest.mark.parametrize("is_read_first", [True, False])
def test_history_checker_reports_a_reservation_as_lost_only_if_missing_after_its_acknowledgement(is_read_first):
    hold = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100)
    posted = call(2, POST, [LegResult("POSTED", 17, 0, 1, False)], legs=(hold,))
    lookup = call(1 if is_read_first else 3, HOLDS, [ObservedReservation("NONE", 0)], names=(hold.id,))
    assert (Promise.KEPT in judged(posted, lookup).broken) is not is_read_first


@pytest.mark.parametrize("is_unsupported", [True, False])
def test_history_checker_resolves_a_timed_out_chain_if_its_retry_is_rejected_as_unsupported(is_unsupported):
    timeout, rejection = (call(number, POST, [], legs=(PAYMENT,)) for number in (1, 2))
    timeout.result, timeout.unknown = None, True
    rejection.result, rejection.unknown, rejection.unsupported = None, False, is_unsupported
    assert any("never answered" in line for line in judged(timeout, rejection).unverified) is not is_unsupported


@pytest.mark.parametrize(("group", "is_broken"), [(0, True), (1, False)])
def test_history_checker_flags_early_expiry_in_a_chain_only_if_the_reservations_group_reported_it(
    group: int, is_broken: bool
) -> None:
    reservation = RecordedLeg("02" * 16, "RESERVE", "b", "a", 100, expires_s=4)
    chain = (RecordedLeg("03" * 16, "COMMIT", "b", "a", 100, reservation.id), PAYMENT)
    refusal = [LegResult(LATE, 18, group, 2, False), LegResult("CHAIN_FAILED", 19, group, 3, False)]
    result = judged(
        call(1, POST, [LegResult(POSTED, 17, 0, 1, False)], legs=(reservation,)), call(2, POST, refusal, legs=chain)
    )
    assert (Promise.HOLD in result.broken) is is_broken


@pytest.mark.parametrize("is_concurrent", [True, False])
def test_history_checker_allows_replayed_flags_on_many_first_attempts_only_if_concurrent(is_concurrent: bool) -> None:
    posts = [
        call(number, POST, [LegResult(POSTED, number, 0, number, True)], legs=(PAYMENT._replace(id=f"{number:032}"),))
        for number in range(1, 17)
    ]
    for post in posts if is_concurrent else ():
        post.sent_ns = 0
    assert (Promise.MARK in judged(*posts).broken) is not is_concurrent


@pytest.mark.parametrize(
    ("change", "is_broken"),
    [
        ({"metadata": "redacted:(redacted)", "is_redacted": True}, False),
        ({"metadata": "customer:other"}, True),
        ({"metadata": "redacted:(redacted)", "is_redacted": True, "timestamp": 18}, True),
    ],
)
def test_only_a_redaction_may_change_an_event_and_only_its_texts(change: dict[str, object], is_broken: bool) -> None:
    update = RecordedEvent("02" * 16, "UPDATE_ACCOUNT", "ACCOUNT_UPDATED", 0, 17, 0, 1, metadata="customer:ann")
    streams = call(1, EVENTS, []), call(2, EVENTS, [])
    streams[0].pages, streams[1].pages = [update], [update._replace(**change)]
    assert (Promise.PLACE in judged(*streams).broken) is is_broken
