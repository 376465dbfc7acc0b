"""The jobs on files and trees, which the program `bench` runs. The disks are in RAM."""

import json
import os
import threading
import time
from bisect import bisect
from collections import namedtuple
from contextlib import contextmanager
from statistics import median

from systems import JOB_LIMIT_S, NODES, WORK, Failure, run, summary

ROUNDS = 3
ROUND_TRIP_MS = 1
SAMPLE_S = 0.02
# A smoke run divides all times and sizes by this.
SMOKE_DIVISOR = 8
# The jobs take about as long as this, so a rate with such a call says only how long that call has waited.
STALL_MS = 1000
# bench gives only the seconds of the jobs on its source tree, which has this many files.
SOURCE_FILES = 2000

# `words` select suites of bench. `rows` has the title of each job that gets a row; without it, all get one under bench's names.
Suite = namedtuple("Suite", "words rows seconds mib options", defaults=[None, 1, 64, ()])
# The words also match other suites, which this option leaves out.
EVERYDAY = ("--everyday",)
REMOVAL = "remove a file that was just renamed"
TABLES = {
    "everyday": {
        "large": Suite("large file", mib=512),
        "names": Suite("names", {"create": "create an empty file", "stat": "stat", "rename": "rename", "unlink": REMOVAL}, options=EVERYDAY),
        "small-files": Suite("small files", options=EVERYDAY),
        "fsync": Suite("with fsync", seconds=5),
        "source-tree": Suite(
            "source tree",
            {job: f"source tree: {job}" for job in ("tar x", "cp -r", "grep -r", "git add", "git status after the pause", "rm -r")},
            options=("--pause", 2),
        ),
        "two-nodes": Suite("two nodes"),
    },
    "deployments": {"trees": Suite("deployments", seconds=0.5)},
    "sharing": {name: Suite(f"sharing: {name}") for name in ("spool", "queue", "replace", "log", "sessions", "pages", "segments")},
}


@contextmanager
def set_up(system, is_smoke):
    with system.alone("--set-up", "--disk-size", "16G") as network:
        yield Mounts(system, network, is_smoke)


def clock_s():
    """The clock of bench."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def stall_mark(longest_calls_ms):
    """A stall in a single round does not reach the median."""
    return "◊" if longest_calls_ms and median(longest_calls_ms) > STALL_MS else ""


class Timeline:
    """Samples the processor time of the daemons in the background. Each job tells afterwards when it ran."""

    def __init__(self, daemons):
        self.daemons = daemons
        self.moments_s = []
        self.used_s = []
        self.has_ended = threading.Event()
        self.thread = threading.Thread(target=self.sample_all)

    def __enter__(self):
        self.sample()
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.has_ended.set()
        self.thread.join()
        self.sample()

    def sample(self):
        self.used_s.append(self.daemons.processor_s())
        self.moments_s.append(clock_s())

    def sample_all(self):
        while not self.has_ended.wait(SAMPLE_S):
            self.sample()

    def used_at(self, moment_s):
        after = bisect(self.moments_s, moment_s)
        share = (moment_s - self.moments_s[after - 1]) / (self.moments_s[after] - self.moments_s[after - 1])
        return self.used_s[after - 1] + share * (self.used_s[after] - self.used_s[after - 1])

    def each_step_us(self, periods):
        """The median of the rounds, or None if the job has not told when it ran."""
        times_s = [(self.used_at(period["ended_s"]) - self.used_at(period["begun_s"])) / max(period["steps"], 1) for period in periods]
        return median(times_s) * 1e6 if times_s else None


class Mounts:
    """A system that is mounted on all nodes."""

    def __init__(self, system, network, is_smoke):
        self.system = system
        self.network = network
        self.rounds = 1 if is_smoke else ROUNDS
        self.divisor = SMOKE_DIVISOR if is_smoke else 1
        self.title = system.title(has_guests=False)

    def measure(self, table, name):
        """Returns the cells of a suite by their titles, and the report of bench."""
        delay = [] if table == "everyday" else ["--delay", ROUND_TRIP_MS, "--switch", self.network.switch]
        return self.bench(TABLES[table][name], [self.system.dir / f"n{node}" for node in NODES], *delay)

    def bench(self, suite, dirs, *options):
        options += ("--jobs", suite.words, "--seconds", suite.seconds / self.divisor, "--mib", suite.mib // self.divisor, *suite.options)
        options += ("--runs", self.rounds, "--json", WORK / "bench.json")
        if self.system.name == "pulsar":
            # A wrong result of another system only gets a mark.
            options += ("--coherent", "pulsar")
        with Timeline(self.network.daemons()) as timeline:
            run(os.environ["BENCH"], *options, f"{self.system.name}={','.join(map(str, dirs))}", limit_s=JOB_LIMIT_S)

        report = json.loads((WORK / "bench.json").read_text())
        figures = {figure["job"]: figure for figure in report["figures"]}
        rows = suite.rows or {job: job for job, figure in figures.items() if figure["periods"]}
        if not rows or rows.keys() - figures.keys():
            raise Failure(f"bench has not measured all of '{suite.words}', but only: {', '.join(figures) or 'nothing'}")
        marks = "✗" if report["wrong"] else ""
        return {title: cell_of(figures[job], timeline, marks) for job, title in rows.items()}, report


def cell_of(figure, timeline, marks):
    unit = figure["unit"]
    rates = [figure["min"], figure["median"], figure["max"]]
    if unit == "s":
        unit = "per s"
        rates = [SOURCE_FILES / seconds for seconds in rates]
    # The long call of a stream is its last fsync, which writes all that the cache has taken.
    if unit != "MB/s":
        marks += stall_mark(figure["longest_calls_ms"])
    return summary(unit, rates, timeline.each_step_us(figure["periods"]), marks) | {"longest_ms": figure["longest_call_ms"]}
