"""The jobs that no other file system runs: pauses, failovers, and an SSD beside HDDs. Their programs start clusters of their own.

A result has the texts of its rows, since no ratio is taken from them.
"""

import os
import re
from contextlib import contextmanager
from pathlib import Path

from systems import HERE, JOB_LIMIT_S, WORK, Failure, run

CLUSTERS = WORK.with_name(f"{WORK.name}-solo")
# Each node fails twice.
PAUSE_ROUNDS = 6
SILENCE_S = 8
FAILOVER_ROUNDS = 5
FAULTS = {
    "kill": "`kill -9` of a daemon; every other round restarts it at once",
    "restart": "`pulsar restart`, including the programs on that node",
    "freeze": "a daemon is frozen with SIGSTOP",
    "cut": "a node is cut off the network",
}
TABLES = {"pauses": list(FAULTS), "failover": ["address"], "fronts": ["ssd"]}

# A duration as Rust prints it.
DURATION = r"[\d.]+(?:ns|µs|ms|s)"
SECONDS_IN = {"ns": 1e-9, "µs": 1e-6, "ms": 1e-3, "s": 1}
# `rotating` ends with this if a figure misses its target. The page shows the figure all the same.
MISSED = 3


def seconds(duration):
    number, unit = re.fullmatch(r"([\d.]+)(\D+)", duration).groups()
    return float(number) * SECONDS_IN[unit]


def find(pattern, output):
    found = re.search(pattern, output, re.M)
    if not found:
        raise Failure(f"no line matches '{pattern}' in:\n{output[-3000:]}")
    return found


def pause_rows(fault, output):
    found = find(rf"^{fault} +\d+ +\d+ +\d+ +({DURATION}) / ({DURATION})", output)
    return {fault: [FAULTS[fault], *(f"{seconds(duration):.2f} s" for duration in found.groups())]}


def failover_rows(output, keepalived):
    rows = {}
    for fault in "silence", "crash":
        for system, title in ("Pulsar", "Pulsar"), ("keepalived", keepalived):
            figures = find(rf"^\| {fault} \| {system} \| (.*) \|$", output)[1]
            rows[f"{fault}, {system}"] = [fault, title, *figures.split(" | ")]
    return rows


def front_rows(alone, with_ssd):
    append = find(rf"append with fsync: ({DURATION})$", alone)[1]
    flash, front, structures = find(rf"flash, front, structures: \[({DURATION}), ({DURATION}), ({DURATION})\]", with_ssd).groups()
    append, flash, front, structures = (f"{seconds(duration) * 1e3:.2f} ms" for duration in (append, flash, front, structures))
    seeks = find(r"seeks for each read: ([\d.]+)", alone)[1], find(r"cold random read: seeks: ([\d.]+)", with_ssd)[1]
    rows = {
        "append": [f"median time to append 4 KiB with `fsync`; the SSD alone takes {flash}", append, structures],
        "front": ["the same, with only the front on the SSD", append, front],
        "seeks": ["seeks for an uncached random read of 4 KiB", *(f"{float(count):.2f}" for count in seeks)],
    }
    for job, title in ("find", "`find`, `ls -l` and `du` of 1,000 uncached files"), ("fsck", "`fsck`"), ("gc", "garbage collection"):
        rows[job] = [f"reads of HDDs for {title}", *(find(rf"^ +{job} [^:]*: (\d+) reads of", output)[1] for output in (alone, with_ssd))]
    return rows


def take_down(program):
    """A program that was killed has left its cluster up."""
    if not CLUSTERS.exists():
        return
    for record in [*CLUSTERS.glob("*/dev.json"), *CLUSTERS.glob("*/cluster/dev.json")]:
        run(program, "dev", "down", "--dir", record.parent, start_new_session=True)
    run("rm", "-r", "--one-file-system", CLUSTERS)


@contextmanager
def set_up(system, is_smoke):
    CLUSTERS.mkdir()
    try:
        yield Solo(system, is_smoke)
    finally:
        take_down(system.program)


class Solo:
    def __init__(self, system, is_smoke):
        self.program = system.program
        self.is_smoke = is_smoke
        self.title = system.title(has_guests=False)

    def run(self, *command, **options):
        variables = {"PULSAR_BIN": str(self.program), "PULSAR_TEST_DIR": str(CLUSTERS), "PULSAR_TEST_LOGS": str(self.program.parent / "logs")}
        return run(*command, limit_s=JOB_LIMIT_S, env=os.environ | variables, **options)

    def measure(self, table, job):
        """Returns the rows of a job, and the output of its program."""
        programs = Path(os.environ["BENCH"]).parent
        if table == "pauses":
            rounds = 1 if self.is_smoke else PAUSE_ROUNDS
            output = self.run(programs / "rounds", "--faults", job, "--rounds", rounds, "--silence", SILENCE_S)
            return pause_rows(job, output), output

        if table == "failover":
            version = find(r"\d+\.\d+\.\d+", run("sh", "-c", "keepalived --version 2>&1"))[0]
            output = self.run(HERE.parent / "ha/times.sh", self.program, 1 if self.is_smoke else FAILOVER_ROUNDS)
            return failover_rows(output, f"keepalived {version}"), output

        alone = self.run(programs / "rotating", "targets", "alone")
        with_ssd = self.run(programs / "rotating", "targets", "front", "structures", statuses=(0, MISSED))
        return front_rows(alone, with_ssd), alone + with_ssd
