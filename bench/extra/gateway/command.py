"""The options of ``python -m bench gateway``."""

from __future__ import annotations

from functools import partial
from shutil import which
from typing import Final

import click

from bench.harness.progress import say
from bench.harness.running import run_measurement
from bench.report import pages, with_spread
from bench.report.machine import describe
from bench.report.provenance import command_line

from .measure import Plan, measure
from .servers import consul_version
from .table import table

SMOKE: Final = Plan(runs=1, seconds=1, keys=10, queries=10)


@click.command()
@click.option("--smoke", is_flag=True, help="Run at a tiny size, to check that it works.")
@click.option("--docs", is_flag=True, help="Also write the table into bench/results/gateway.md.")
def gateway(smoke: bool, docs: bool) -> None:
    """Measure a gateway beside three Consul servers, in under three minutes.

    It takes the rates of PUT and of consistent GET, and the cost of 1,000 blocking queries. It
    needs wrk, and leaves Consul out if that is not installed.
    """
    if not which("wrk"):
        raise click.ClickException("the load comes from wrk: apt-get install wrk")
    has_consul = which("consul") is not None
    if docs and (smoke or not has_consul):
        raise click.UsageError("--docs needs the full size, and `consul` on the PATH")
    if not has_consul:
        say("Consul is skipped: `consul` is not on the PATH")
    plan = SMOKE if smoke else Plan()
    samples = run_measurement(partial(measure, plan, with_consul=has_consul))
    text = with_spread(partial(table, plan, samples), plan.runs)
    click.echo(text)
    if docs:
        text = f"{text}\n\nConsul has version {consul_version()}."
        pages.write_report("gateway", pages.section(text, describe(), command_line(), plan.runs))
