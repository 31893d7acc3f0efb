"""Tests that a condition holds until its chain is decided, and that only upgraded groups log conditions."""

import pytest

from engine.core.conditions import AT_MOST, AVAILABLE, CONDITION_CODE_MIN
from engine.upgrade_gate.levels import LEVEL_11
from tests.checker.runner import sweep
from tests.checker.scenario import parse_script
from tests.support.router.split_cluster import SplitCluster, run_scenario

HOMES = {"ann": 0, "amy": 0, "bob": 1, "ben": 1}
HISTORY = "\n".join(f"account {name}" for name in HOMES)
ACCOUNTS = "".join(f"account {name} home={home}\n" for name, home in HOMES.items())


def write_condition(account: str, other: str, bits: int = AT_MOST, bound: int = 0) -> str:
    code = CONDITION_CODE_MIN + bits
    return f"post {account} {other} {bound} id=if-{account} flags=BALANCING_DEBIT,KEEP_REST code={code}"


PAY_BOB_IF_ANN_IS_EMPTY = f"{write_condition('ann', 'bob')} + post ben bob 1 id=t"
PAY_ANN_IF_BOB_IS_EMPTY = f"{write_condition('bob', 'ann')} + post amy ann 1 id=u"
RACES = {
    "each chain breaks the other's condition": (PAY_BOB_IF_ANN_IS_EMPTY, PAY_ANN_IF_BOB_IS_EMPTY),
    "a credit follows the test": (PAY_BOB_IF_ANN_IS_EMPTY, "post amy ann 1 id=u", "read bob"),
    "a reservation follows the test": (
        f"{write_condition('ann', 'bob', AVAILABLE)} + post ben bob 1 id=t",
        "reserve ann amy 1 id=u",
        "read bob",
    ),
    "the test meets an undecided payment": (
        "post ann bob 1 id=t",
        "read bob",
        f"{write_condition('ann', 'amy', 0)} + post amy ann 5 id=u",
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", RACES)
def test_condition_and_its_rivals_fit_one_serial_order_after_any_interruption(name: str) -> None:
    first, *rivals = RACES[name]
    script = f"{ACCOUNTS}{first} ! stop\n" + "".join(f"& {rival} @other\n" for rival in rivals)
    histories = list(sweep(parse_script(script), seed=1))
    assert len(histories) > 2
    for history in histories:
        assert not (history.violation or history.known), f"{history.violation}\n{history.format()}"


def test_condition_on_a_split_account_is_refused() -> None:
    async def scenario(cluster: SplitCluster) -> str:
        await cluster.send("split ann")
        return await cluster.send(PAY_BOB_IF_ANN_IS_EMPTY)

    assert run_scenario(HOMES, HISTORY, scenario) == "CONDITION_ON_SPLIT_ACCOUNT, CHAIN_FAILED"


@pytest.mark.parametrize("pinned_group", [0, 1])
def test_no_group_logs_a_condition_until_all_groups_of_its_chain_are_upgraded(
    pinned_group: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader of 0.4.0 reports level 10, and refuses conditions, until all of its peers have started."""

    async def scenario(cluster: SplitCluster) -> list[str]:
        gate = cluster.simulated.nodes[pinned_group].replica.gate
        monkeypatch.setattr(gate, "find_usable_level", lambda: LEVEL_11 - 1)
        for payment in ("post ann bob 1 id=a", "post bob ann 1 id=b"):  # Each response reports its group's level.
            assert await cluster.send(payment) == "POSTED"
        assert "CALL_UNKNOWN" in await cluster.send(PAY_BOB_IF_ANN_IS_EMPTY)
        assert not any(node.replica.machine.ledger_state.tables.locks.any() for node in cluster.simulated.nodes)
        monkeypatch.undo()
        return [await cluster.send(PAY_BOB_IF_ANN_IS_EMPTY)]

    assert run_scenario(HOMES, HISTORY, scenario) == ["POSTED, POSTED"]
