"""The clusters and loads of a scale-out benchmark."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.wallet import IdKind, Wallet
from bench.harness.scale_out.batch_callers import BATCH_FLOW
from bench.harness.scale_out.layouts import UNTUNED, Layout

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
    layout: Layout = UNTUNED

    def __str__(self) -> str:
        """Return the load's name in reports."""
        return (f"batches of {self.batch:,}" if self.batch else self.mix.name) + self.layout.label

    def list_single_flows(self) -> list[Load]:
        """Return one load for each flow of a mix."""
        return [] if self.batch else [self._replace(mix=parse_mix(flow)) for flow in self.mix.shares]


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
    ids: IdKind | None
    connections: int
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

    def count_split_shops(self, layout: Layout) -> int | None:
        """Return the number of shops to split in advance, or None if no account is split in advance."""
        is_splittable = layout.splits_automatically or layout.split_shops is not None
        return self.split_shops if is_splittable and self.split_shops is not None else layout.split_shops

    def splits_automatically(self, shape: Shape, layout: Layout) -> bool:
        """Return whether the cluster's policy splits the hot accounts."""
        return shape.groups > 1 and layout.splits_automatically and self.split_shops is None

    def build_mix(self, load: Load) -> Mix:
        """Return the flows to run. With placement keys, gifts to other groups may replace some of the payments."""
        if not load.layout.has_keys:
            return load.mix
        return load.mix.with_gifts(load.layout.gift_share if self.cross_share is None else self.cross_share)

    def build_wallet(self, run: str, layout: Layout) -> Wallet:
        """Return a wallet without a history."""
        return layout.build_wallet(run, self.accounts, self.shops, self.seed, self.ids)


def list_clusters(shapes: Sequence[Shape], *, has_base_release: bool) -> list[tuple[Shape, bool]]:
    """Return each cluster's shape and whether it is a base, in order. A base is one group that others are compared to.

    If the bases run another release, one group of this release is an ordinary cluster.
    """
    bases = {Shape(1, shape.replicas) for shape in shapes}
    clusters = {(shape, True) for shape in bases}
    clusters |= {(shape, False) for shape in shapes if has_base_release or shape not in bases}
    return sorted(clusters, key=lambda cluster: (cluster[0].replicas, not cluster[1], cluster[0].groups))
