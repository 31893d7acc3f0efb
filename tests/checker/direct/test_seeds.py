"""Runs the checker with direct requests and placement keys, and checks that seeds alone find each planted fault."""

from unittest import mock

import pytest

from engine.service.api import post_requests
from postingengine.common.ids import KEY_MARKER
from tests.checker.modes import MODES, plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

pytestmark = pytest.mark.long


def find_violation(mode, seed):
    return MODES[mode].check(MODES[mode].generate(seed), seed).violation


@pytest.mark.parametrize("mode", ["direct-contention", "direct-lifecycle", "direct-routes"])
@pytest.mark.parametrize("seed", seeds(1, 4, first=1))
def test_direct_requests_respond_like_one_group(mode, seed):
    assert find_violation(mode, seed) is None


@pytest.mark.full_run
@pytest.mark.parametrize(
    ("name", "mode", "finding_seeds"),
    [
        ("direct-read-is-stale", "direct-lifecycle", (1, 2, 3, 4)),
        ("direct-read-shows-one-bucket", "direct-routes", (1, 2)),
    ],
)
def test_seeds_find_a_planted_fault_in_direct_reads(name, mode, finding_seeds):
    with plant(name):
        seed = next(seed for seed in finding_seeds if find_violation(mode, seed))
    assert find_violation(mode, seed) is None


def test_chain_between_keyed_accounts_goes_to_their_leader_and_can_spend_another_groups_bucket():
    script = """
        direct
        account bank home=0
        account shop_k1 home=1 limit=debits
        account fees_k1 home=1
        split shop_k1
        post bank shop_k1 50 id=in
        post fees_k1 shop_k1 1 id=a + post shop_k1 fees_k1 40 id=b
        post fees_k1 shop_k1 1 id=c + post shop_k1 fees_k1 40 id=d
        read shop_k1
    """
    assert MODES["direct-routes"].check(parse_script(script), 1).violation is None
    with (
        mock.patch.object(post_requests, "can_post_at_once", return_value=False),  # The short path skips `post`.
        mock.patch.object(post_requests, "post", wraps=post_requests.post) as post,
    ):
        assert MODES["direct-routes"].check(parse_script(script), 1).violation is None
    direct_rows = [call.args[1].tobytes() for call in post.call_args_list if not call.args[3].is_router]
    direct_chains = [rows for rows in direct_rows if len(rows) > 128]  # The deposit may be direct too.
    assert [rows.count(KEY_MARKER) for rows in direct_chains][:2] == [4, 4]
