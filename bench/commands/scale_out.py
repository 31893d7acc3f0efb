"""The scale-out workload of `posting-engine bench`, which measures one temporary cluster per shape and layout."""

import re
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args

import click

from bench.commands import options
from bench.commands.cluster_options import is_typed
from bench.commands.clusters import EXIT_SIGNALS, run_temporary_cluster
from bench.commands.options import FiniteRange, option
from bench.commands.output import Outputs, output_options
from bench.harness.flows.mix import Mix, parse_mix
from bench.harness.flows.wallet import CUSTOMERS_MAX, SHOPS, IdKind
from bench.harness.machine import MachineConditions
from bench.harness.plan import DURATION_S_MAX
from bench.harness.scale_out.cluster_run import AUTOMATIC_SPLITS_CONFIG, ClusterRun
from bench.harness.scale_out.layouts import AUTOMATIC, MANY_SHOPS, TENANT_SHOPS, UNTUNED, Layout, parse_layouts
from bench.harness.scale_out.loads import Load, LoadOptions, Shape, list_clusters
from bench.harness.scale_out.machines import CPU_SHARE_MIN, CpuLimit, choose_cpu_limit
from bench.harness.scale_out.report import build_scale_out_report
from bench.harness.scale_out.results import Measurement
from bench.harness.scale_out.slow_clock import share_slow_clock
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_file import REPLICA_NAMES, ClusterShape
from operations.common.output import print_note
from operations.common.signals import interrupt_on_signals
from operations.options.common import GROUPS_MAX, ParsedParamType
from postingengine.common.rows import BATCH_TRANSFERS_MAX

DEADLINE_S: Final = 60.0
SHOPS_MAX: Final = 1_000_000
CONNECTIONS_MAX: Final = 64
MIX: Final = ParsedParamType("flow=weight,...", parse_mix)


def _parse_shapes(text: str) -> list[Shape]:
    shapes = []
    for item in text.split(","):
        match = re.fullmatch(r"([0-9]{1,3})x([0-9])", item.strip())
        if match is None or not (1 <= int(match[1]) <= GROUPS_MAX and 1 <= int(match[2]) <= len(REPLICA_NAMES)):
            raise ValueError(
                f"{item!r} is not a shape: write GROUPSxREPLICAS, from 1x1 to {GROUPS_MAX}x{len(REPLICA_NAMES)}"
            )
        shapes.append(Shape(int(match[1]), int(match[2])))
    return shapes


def _parse_batches(text: str) -> list[int]:
    for item in text.split(","):
        if not re.fullmatch(r"[0-9]{1,4}", item.strip()) or not 1 <= int(item) <= BATCH_TRANSFERS_MAX:
            raise ValueError(f"{item!r} is not a number of transfers from 1 to {BATCH_TRANSFERS_MAX}")
    return list(dict.fromkeys(map(int, text.split(","))))


@click.command("scale-out")
@option(
    "--shapes",
    type=ParsedParamType("list", _parse_shapes),
    default="1x1,4x1,1x3,2x3",
    help="Clusters to measure, as GROUPSxREPLICAS. Each is compared with a base: one group with the same replicas.",
)
@option(
    "--layout",
    "layouts",
    type=ParsedParamType("list", parse_layouts),
    help="Layouts on which --flows and --batch run: partitioned (no payment leaves its tenant), tuned (placement keys "
    "and split accounts) or untuned, which is the default.",
)
@option(
    "--flows",
    "mixes",
    type=MIX,
    multiple=True,
    help="Measure a mix of `bench flows` on each layout. May be repeated. Defaults to app if --layout is given without "
    "--batch.",
)
@option("--costs", is_flag=True, help="Also measure each flow of a mix alone, which shows the cost of mixing them.")
@option(
    "--batch",
    "batches",
    type=ParsedParamType("list", _parse_batches),
    default=f"{BATCH_TRANSFERS_MAX},100",
    help="Transfers per call, between random customers. Each size is measured separately. The default applies only "
    "without --layout, --flows, --mix and --untuned.",
)
@option(
    "--untuned",
    type=MIX,
    multiple=True,
    help="Measure a mix of `bench flows`, such as app or person, without placement keys or splits. May be repeated.",
)
@option(
    "--mix",
    "tuned",
    type=MIX,
    multiple=True,
    help="Measure a mix on a tuned wallet: customers have placement keys, hot accounts are split automatically, and "
    f"--cross-share defaults to {AUTOMATIC.gift_share}. May be repeated.",
)
@option(
    "--shops",
    type=click.IntRange(1, SHOPS_MAX),
    help=f"Number of shops. Defaults to {SHOPS} for --mix, {TENANT_SHOPS} per tenant, and otherwise {MANY_SHOPS}.",
)
@option(
    "--split-time",
    "split_time_s",
    type=FiniteRange(0, DURATION_S_MAX),
    default=20.0,
    help="Seconds of load in which hot accounts are split, before each --mix is measured.",
)
@option(
    "--split-shops",
    type=click.IntRange(0, SHOPS_MAX),
    help="Split the fee account and this many of the busiest shops in advance. By default, --mix splits automatically, "
    f"and the tuned layout splits {SHOPS} shops.",
)
@option("--unique-ids/--no-unique-ids", default=True, help="The setting `unique_ids` of clusters with several groups.")
@option(
    "--ids",
    type=click.Choice(get_args(IdKind)),
    help="Ids of the flows: names, names with the payer's placement key, or ids that the client generates. Defaults to "
    "keyed if the accounts have placement keys, and otherwise to named.",
)
@option("--generated-ids", is_flag=True, help="The same as --ids generated.")
@option(
    "--connections",
    type=click.IntRange(1, CONNECTIONS_MAX),
    default=1,
    help="Clients among which each load process divides the requests of flows, as a fleet of small services would.",
)
@option(
    "--base",
    type=click.Path(exists=True, dir_okay=False, executable=True, resolve_path=False, path_type=Path),
    help="The `posting-engine` command of another release, which then runs the bases.",
)
@option(
    "--cpu-share",
    type=FiniteRange(CPU_SHARE_MIN, 1),
    help="CPU quota of each emulated machine, in cores. The default depends on the cores and on the largest shape.",
)
@option("--rounds", type=click.IntRange(1, 100), default=1, help="Times to measure each load, for a median.")
@options.timing_options(5.0, 1.0)
@option(
    "--rate",
    type=options.RATE,
    help="Transfers or flows per second, which makes the result a projection. Without it, the load runs at full speed.",
)
@option(
    "--concurrency",
    type=click.IntRange(1, options.CONCURRENCY_MAX),
    help="Most calls in flight per load process. By default, their total grows with the number of groups.",
)
@options.cross_share_option
@options.accounts_option
@options.seed_option
@click.option(
    "--processes",
    type=click.IntRange(1, options.PROCESSES_MAX),
    default=1,
    help="Load processes of every cluster. Without this option, each group adds one.",
)
@output_options
@options.temporary_cluster_options
def scale_out(
    shapes: Sequence[Shape],
    layouts: Sequence[Layout] | None,
    mixes: Sequence[Mix],
    costs: bool,
    generated_ids: bool,
    batches: Sequence[int],
    untuned: Sequence[Mix],
    tuned: Sequence[Mix],
    base: Path | None,
    cpu_share: float | None,
    as_json: bool,
    output: Path | None,
    report: Path | None,
    port: int | None,
    temp_folder: Path | None,
    **values: Any,
) -> None:
    """Measure how throughput grows with more groups.

    Starts a temporary cluster of each shape, and gives each group an equal share of this computer's processors: a core
    per replica if there are enough, and otherwise a CPU quota, which needs root and a C compiler. If neither is
    possible, the result is a projection from CPU cost, and is labelled as such.

    Example: `posting-engine bench scale-out --shapes 2x1,4x1 --layout partitioned,tuned,untuned --report curve.html`
    """
    load_options, outputs = LoadOptions(**values), Outputs(as_json, output, report)
    if not is_typed("processes"):
        load_options = load_options._replace(processes=None)
    if load_options.accounts > CUSTOMERS_MAX:
        raise click.UsageError(f"--accounts must be at most {CUSTOMERS_MAX}; got {load_options.accounts}")
    if generated_ids:
        if load_options.ids not in (None, "generated"):
            raise click.UsageError(f"--generated-ids contradicts --ids {load_options.ids}: pass only one of them")
        load_options = load_options._replace(ids="generated")
    loads = [*map(Load, untuned), *(Load(mix, layout=AUTOMATIC) for mix in tuned)]
    if not is_typed("batches") and (layouts or mixes or loads):
        mixes, batches = mixes or [parse_mix("app")] * bool(layouts), []
    loads = _list_loads(loads, layouts or [UNTUNED], mixes, batches, has_single_flows=costs)
    if load_options.ids == "keyed" and not all(load.layout.has_keys for load in loads):
        raise click.UsageError(
            "--ids keyed needs placement keys, which the untuned layout does not have: omit --ids, or pass --layout "
            "partitioned,tuned"
        )
    conditions, measurements, stop = MachineConditions(), list[Measurement](), None
    with tempfile.TemporaryDirectory(prefix="posting-engine-clock-") as folder:
        limit = _choose_limit(shapes, load_options, cpu_share, Path(folder))
        try:
            with interrupt_on_signals(EXIT_SIGNALS):
                for results in _Series(load_options, limit, base, port, temp_folder).measure(shapes, loads):
                    measurements += results
        except (KeyboardInterrupt, EngineStopped) as error:
            if not measurements:
                raise
            is_interrupt = isinstance(error, KeyboardInterrupt)
            stop = EngineStopped(ExitCode.INCOMPLETE, "the measurement was interrupted") if is_interrupt else error
    settings = {
        **load_options._asdict(),
        "generated_ids": load_options.ids == "generated",
        "cpu_share": limit.share,
        "base": base and str(base),
    }
    settings = {name: value for name, value in settings.items() if value is not None}
    warnings = [f"Some measurements are missing: {stop}"] if stop else []
    outputs.emit(build_scale_out_report(measurements, limit, warnings, settings, conditions.figures()))
    if isinstance(stop, EngineStopped):
        raise EngineStopped(stop.code, f"the benchmark is incomplete: {stop}") from stop


def _list_loads(
    fixed_loads: Sequence[Load],
    layouts: Sequence[Layout],
    mixes: Sequence[Mix],
    batches: Sequence[int],
    *,
    has_single_flows: bool,
) -> list[Load]:
    """Return each load once. Batches come last, because their history would slow the other loads."""
    loads = [*fixed_loads, *(Load(mix, layout=layout) for layout in layouts for mix in mixes)]
    if has_single_flows:
        if not loads:
            raise click.UsageError("--costs needs a mix of flows: pass one, such as --flows app")
        loads += [single for load in loads for single in load.list_single_flows()]
    loads += [Load(batch=batch, layout=layout) for layout in layouts for batch in batches]
    return list({str(load): load for load in loads}.values())


def _choose_limit(shapes: Sequence[Shape], load_options: LoadOptions, share: float | None, folder: Path) -> CpuLimit:
    if load_options.rate is not None:
        return CpuLimit("projection", reason="--rate fixes the throughput")
    machine_count = max(shape.groups * shape.replicas for shape in shapes)
    return choose_cpu_limit(machine_count, max(map(load_options.count_processes, shapes)), share, folder)


class _Series(NamedTuple):
    """The settings that all clusters of a benchmark share."""

    load_options: LoadOptions
    limit: CpuLimit
    base_program: Path | None
    port: int | None
    temp_folder: Path | None

    def measure(self, shapes: Sequence[Shape], loads: Sequence[Load]) -> Iterator[list[Measurement]]:
        """Yield the measurements of each cluster, after its balances were checked. Raises `EngineStopped`."""
        for layout in dict.fromkeys(load.layout for load in loads):
            layout_loads = [load for load in loads if load.layout == layout]
            for shape, is_base in list_clusters(shapes, has_base_release=self.base_program is not None):
                print_note(f"Measuring {'the base ' * is_base}{shape}: {'; '.join(map(str, layout_loads))}.")
                yield self._measure_cluster(shape, layout, layout_loads, is_base=is_base)

    def _measure_cluster(
        self, shape: Shape, layout: Layout, loads: Sequence[Load], *, is_base: bool
    ) -> list[Measurement]:
        load_options, limit, has_groups = self.load_options, self.limit, shape.groups > 1
        unique_ids = has_groups and load_options.unique_ids
        with (
            share_slow_clock(limit.clock_library, limit.share) as clock,
            run_temporary_cluster(
                ClusterShape(*shape, shape.groups, self.port, unique_ids=unique_ids),
                options.LEDGER_DEFAULT,
                self.temp_folder,
                DEADLINE_S,
                config=AUTOMATIC_SPLITS_CONFIG * load_options.splits_automatically(shape, layout),
                program=self.base_program if is_base else None,
            ) as cluster,
        ):
            wallet = load_options.build_wallet(options.create_run_name(), layout)
            run = ClusterRun(cluster, shape, load_options, limit, clock, is_base=is_base)
            return run.measure(wallet, options.LEDGER_DEFAULT, loads)
