"""`posting-engine bench`: the group of workloads, and the commands that merge and compare their results."""

from pathlib import Path

import click

from bench.commands.compare import compare
from bench.commands.flows import contention, flows
from bench.commands.load import hot_account, payroll, uniform
from bench.commands.output import Outputs, output_options
from bench.commands.replay import replay
from bench.commands.scale_out import scale_out
from bench.harness.report import build_load_report
from bench.harness.results import merge_results
from bench.harness.summary import summarize
from engine.exit_codes import EngineStopped, ExitCode


class WorkloadGroup(click.Group):
    """A group that runs the uniform workload if no subcommand is named."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the default subcommand before the options, unless help is requested."""
        if not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names):
            args = ["uniform", *args]
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the subcommands in the order in which they were added."""
        return list(self.commands)


@click.command()
@click.argument("results", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@output_options
def merge(results: tuple[Path, ...], as_json: bool, output: Path | None, report: Path | None) -> None:
    """Combine the results of several generators.

    RESULTS are the JSON files that the generators of one run wrote. Their histograms are added, so the percentiles are
    those of all calls. The command also checks the accounts that the generators shared. With a single file, it shows
    that result again.

    Example: `posting-engine bench merge 1.json 2.json --report report.html`
    """
    outputs = Outputs(as_json, output, report)
    try:
        result = merge_results(results)
        summary = summarize(result)
        contents = build_load_report(result, summary)
    except ValueError as error:
        raise EngineStopped(ExitCode.USAGE, str(error)) from error
    outputs.emit(contents)
    if problem := summary.find_problem():
        raise EngineStopped(*problem)
    if summary.missing_generators:
        numbers = ", ".join(map(str, summary.missing_generators))
        raise EngineStopped(
            ExitCode.INCOMPLETE,
            f"the results of these generators are missing: {numbers}; pass the result file of every generator",
        )


@click.group(
    cls=WorkloadGroup, commands=[uniform, hot_account, payroll, flows, contention, replay, scale_out, merge, compare]
)
def bench() -> None:
    """Measure throughput and latency under load.

    A workload runs on a temporary cluster on this machine, or on the running cluster that --server or --folder names.
    It states what it will add to a running cluster, and waits for confirmation. After the load, it checks every
    balance. Ctrl-C ends the load early and still reports.

    Without a subcommand, `uniform` runs. `posting-engine bench uniform --help` lists its options.
    """
