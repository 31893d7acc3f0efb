"""The clusters and loads of a scale-out benchmark."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.harness.flows.mix import Mix
from bench.harness.flows.wallet import SHOPS, Wallet
from bench.harness.scale_out.batch_callers import BATCH_FLOW

UNTUNED_SHOPS: Final = 10_000
TUNED_CROSS_SHARE: Final = 0.1
FLOW_CALLERS_PER_GROUP: Final = 256
LARGE_BATCH_MIN: Final = 1000
LARGE_CALLS_PER_GROUP: Final = 2
SMALL_CALLS_PER_GROUP: Final = 8


class Shape(NamedTuple):
    """The size of a cluster."""

    groups: int
    replicas: int

    def __str__(self) -> str:
        """Format the shape as on the command line, such as 2x3."""
        return f"{self.groups}x{self.replicas}"


class Load(NamedTuple):
    """A mix of flows, or batches of payments between random customers."""

    mix: Mix = Mix(BATCH_FLOW, {BATCH_FLOW: 1.0})
    batch: int | None = None
    is_tuned: bool = False
    """Whether the load runs on a wallet with placement keys and split accounts."""

    def __str__(self) -> str:
        """Return the load's name in reports."""
        return f"batches of {self.batch:,}" if self.batch else self.mix.name + ", tuned" * self.is_tuned


class LoadOptions(NamedTuple):
    """The options that decide the wallet and the pace of every load. Times are real seconds."""

    duration_s: float
    warm_up_s: float
    rounds: int
    rate: float | None
    concurrency: int | None
    processes: int | None
    cross_share: float | None
    accounts: int
    shops: int | None
    split_shops: int | None
    split_time_s: float
    unique_ids: bool
    generated_ids: bool
    seed: int

    def count_processes(self, shape: Shape) -> int:
        """Return the number of clients of a cluster."""
        return self.processes or shape.groups

    def count_callers(self, shape: Shape, load: Load) -> int:
        """Return the number of concurrent callers per client."""
        if load.batch is None:
            per_group = FLOW_CALLERS_PER_GROUP
        else:
            per_group = LARGE_CALLS_PER_GROUP if load.batch >= LARGE_BATCH_MIN else SMALL_CALLS_PER_GROUP
        return self.concurrency or max(1, per_group * shape.groups // self.count_processes(shape))

    def build_mix(self, load: Load) -> Mix:
        """Return the flows to run. On a tuned wallet, gifts to other groups replace some of the payments."""
        if not load.is_tuned:
            return load.mix
        return load.mix.with_gifts(TUNED_CROSS_SHARE if self.cross_share is None else self.cross_share)

    def build_wallet(self, run: str, *, is_tuned: bool) -> Wallet:
        """Return a wallet without a history."""
        shops = self.shops or (SHOPS if is_tuned else UNTUNED_SHOPS)
        wallet = Wallet(run, self.accounts, 0, self.seed, has_keys=is_tuned, shop_count=shops)
        wallet.has_generated_ids = self.generated_ids
        return wallet


def list_clusters(shapes: Sequence[Shape], *, has_base_release: bool) -> list[tuple[Shape, bool]]:
    """Return each cluster's shape and whether it is a base, in order. A base is one group that others are compared to.

    If the bases run another release, one group of this release is an ordinary cluster.
    """
    bases = {Shape(1, shape.replicas) for shape in shapes}
    clusters = {(shape, True) for shape in bases}
    clusters |= {(shape, False) for shape in shapes if has_base_release or shape not in bases}
    return sorted(clusters, key=lambda cluster: (cluster[0].replicas, not cluster[1], cluster[0].groups))
