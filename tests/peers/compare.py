#!/usr/bin/env python3
"""Measures a package of Pulsar beside its last release, GlusterFS, Ceph and MooseFS, and makes all measured tables of the manual's benchmarks.

It needs root, Debian 12, 12 GB of RAM and an idle machine. It installs the other systems, and builds what the options do not name. Only one
system runs at a time. Each result is a file in RESULTS, and a second run measures only those that are missing. The pages, the plots and
targets.md appear there too. PEERS_DIR names the work directory, as for run.sh.
"""

import argparse
import fcntl
import json
import os
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

import databases
import files
import guests
import report
import solo
import targets
from systems import HERE, SYSTEMS, WORK, Failure, System, only, run, take_down

TREE = HERE.parent.parent
# The tables of rates.
COMPARED = guests.TABLES | files.TABLES | databases.TABLES
TABLES = COMPARED | solo.TABLES
# The tables that share one set-up of a system.
SET_UPS = [[*files.TABLES, *databases.TABLES], ["ssd"], ["hdd"], list(solo.TABLES)]
# Ceph's other client runs only the jobs with cached reads, and has no column of its own.
OTHER_CEPH = "ceph-libfuse2"
OTHER_CEPH_JOBS = [("everyday", "large"), *(("databases", job) for job in TABLES["databases"])]
PROGRAMS = ["bench", "rotating", "baddisk", "rounds"]
# A job that has failed gets a new set-up once all others have run.
ATTEMPTS = 2
FOREIGN_LOAD_MAX = 0.1
BEGUN_S = time.monotonic()


def say(text):
    print(f"[{(time.monotonic() - BEGUN_S) / 60:4.1f} min] {text}", file=sys.stderr, flush=True)


def save(path, value):
    """An interruption leaves no half of a file."""
    unfinished = path.with_suffix(".new")
    unfinished.write_text(json.dumps(value, indent=1))
    unfinished.rename(path)


def columns_of(table):
    """The systems that the manual shows in a table."""
    if table in solo.TABLES or table == "images":
        return ["pulsar"]
    return ["pulsar", *targets.RIVALS, *(["bare"] if table in guests.TABLES else [])]


def runs_job(system, table, job):
    if system == OTHER_CEPH:
        return (table, job) in OTHER_CEPH_JOBS
    return table in COMPARED if system == "previous" else system in columns_of(table)


def result_path(results, table, job, system):
    return results / "runs" / f"{table}.{job}.{system}.json"


def missing(results, tables, system):
    jobs = [(table, job) for table in tables for job in TABLES[table] if runs_job(system, table, job)]
    return [(table, job) for table, job in jobs if not result_path(results, table, job, system).exists()]


def names_of_missing(results, tables, systems):
    return [f"{table}.{job}.{system}" for system in systems for table, job in missing(results, tables, system)]


def unpack(package, directory):
    """Returns the program, and whether it comes from a package."""
    if package.name.endswith(".deb"):
        run("dpkg-deb", "--extract", package, directory)
        return directory / "usr/sbin/pulsar", True
    if package.name.endswith((".tar.gz", ".rpm")):
        raise Failure(f"name the Debian package instead of {package.name}; the model of HDDs needs a program that is linked dynamically")
    return Path(shutil.copy(package, directory)), False


def build(what, option, *command):
    if not shutil.which("cargo"):
        raise Failure(f"cargo is not on root's PATH; build {what} yourself, and name the result with {option}")
    say(f"building {what}")
    return run(*command, cwd=TREE).strip()


def build_package():
    architecture = run("dpkg", "--print-architecture").strip()
    directory = build("the package", "--package", TREE / "packaging/release", "--untagged", "deb", architecture)
    [package] = Path(directory.splitlines()[-1]).glob(f"*_{architecture}.deb")
    return package


def describe_machine():
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.M)
    processor = re.sub(r"\((R|TM)\)| Processor| CPU", "", model[1]) if model else os.uname().machine
    return {"cores": len(os.sched_getaffinity(0)), "processor": processor, "linux": re.match(r"\d+\.\d+", os.uname().release)[0]}


def prepare_results(args):
    """Keeps the program beside the results, so that all of them come from one program on one machine. Returns their conditions."""
    path = args.results / "conditions.json"
    known = json.loads(path.read_text()) if path.exists() else {}
    takes_new_package = "pulsar" in args.again and set(args.tables) == set(TABLES)
    if not args.package and (not known or takes_new_package):
        args.package = build_package()
    conditions = known | describe_machine() | {"is_smoke": args.smoke}

    with tempfile.TemporaryDirectory(dir=args.results) as directory:
        program = None
        if args.package:
            program, conditions["is_packaged"] = unpack(args.package, Path(directory))
            conditions["version"] = run(program, "--version").removeprefix("pulsar").strip()
            conditions["sha256"] = run("sha256sum", program).split()[0]

        changed = {key for key in known if known[key] != conditions[key]}
        if takes_new_package:
            changed -= {"is_packaged", "version", "sha256"}
        if changed:
            differences = ", ".join(f"{key} = {known[key]}" for key in sorted(changed))
            raise Failure(f"the results in {args.results} have {differences}; take a new directory, or '--again pulsar' for a new package")

        set_aside(args)
        if program:
            program.rename(args.results / "pulsar")
    save(path, conditions)
    return conditions


def set_aside(args):
    for name in "runs", "replaced":
        (args.results / name).mkdir(exist_ok=True)
    for system in args.again:
        for table in args.tables:
            for path in args.results.glob(f"runs/{table}.*.{system}.json"):
                path.rename(args.results / "replaced" / path.name)


def install(args):
    """Removes what a run that was killed has left up, and installs what is missing. Any other run of run.sh is not ours to remove."""
    unfinished = args.results / "is-measuring"
    if unfinished.exists() and unfinished.read_text() == str(WORK):
        take_down()
        solo.take_down(System.program)
    if (WORK / "made-by-run.sh").exists():
        raise Failure(f"{WORK} is in use; if no other run needs it, remove it with 'run.sh --down'")
    if solo.CLUSTERS.exists():
        raise Failure(f"{solo.CLUSTERS} is in use; if no other run needs it, remove its clusters with 'pulsar dev down', and then itself")

    unfinished.write_text(str(WORK))
    say("installing the other systems and the programs of the jobs")
    run(HERE / "run.sh", "--install", "--only", only(SYSTEMS[name] for name in args.systems))


def provide_previous(args):
    """Keeps the last release's program beside the results too."""
    program = SYSTEMS["previous"].program
    if program.exists() and "previous" not in args.again:
        return
    package = args.previous or build("the last release", "--previous", TREE / "tests/previous.sh", "last", "dist")
    if not package:
        raise Failure("this checkout lacks the history of the last release; name its Debian package with --previous")
    program.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.results) as directory:
        unpack(Path(package), Path(directory))[0].rename(program)


def provide_programs(args):
    programs = args.programs
    if not programs:
        build(", ".join(PROGRAMS), "--programs", "cargo", "build", "--profile", "dist", "--workspace", *(f"--bin={name}" for name in PROGRAMS))
        programs = TREE / os.environ.get("CARGO_TARGET_DIR", "target") / "dist"
    for name in PROGRAMS:
        if not os.access(programs / name, os.X_OK):
            raise Failure(f"{programs} lacks the program {name}")
    os.environ["BENCH"] = str(programs.resolve() / "bench")
    if "previous" in args.systems and missing(args.results, args.tables, "previous"):
        provide_previous(args)


def await_idle_machine():
    """The last system may need a moment to end."""
    for _ in range(30):
        before = guests.processor_ticks()
        time.sleep(1)
        ticks = guests.processor_ticks()
        ticks.subtract(before)
        if guests.busy_share(ticks) < FOREIGN_LOAD_MAX:
            return
    raise Failure(f"other programs use {guests.busy_share(ticks):.0%} of the processors, and would distort the results; end them first")


def set_up(system, table, is_smoke):
    if table in guests.TABLES:
        return guests.set_up(system, table, is_smoke)
    return (solo if table in solo.TABLES else files).set_up(system, is_smoke)


def explain(error):
    """An output that the scripts do not expect must not cost the other jobs their run, so all errors end here."""
    return str(error) if isinstance(error, Failure) else "".join(traceback.format_exception(error))


def keep_logs(directory, text):
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "failure.txt").write_text(text)
    for log in WORK.glob("logs/*.log"):
        shutil.copy(log, directory)
    for log in WORK.glob("fs/pulsar/state/n?/data/pulsard.log"):
        shutil.copy(log, directory / f"pulsar-{log.parts[-3]}.log")


def measure(args, system, jobs):
    """Sets a system up, and runs these jobs until one fails. Returns those after it, which need a new set-up."""
    first_table = jobs[0][0]
    say(f"setting up {system.name} for the table '{first_table}'")
    with set_up(system, first_table, args.smoke) as target:
        for number, (table, job) in enumerate(jobs):
            path = result_path(args.results, table, job, system.name)
            begun_s = time.monotonic()
            try:
                cells, details = databases.measure(target, table, job) if table in databases.TABLES else target.measure(table, job)
            except Exception as error:
                say(f"{system.name}, {table}, {job} has failed: {explain(error)}")
                keep_logs(args.results / "logs" / path.stem, explain(error))
                return jobs[number + 1 :]
            save(path, {"title": target.title, "took_s": time.monotonic() - begun_s, "cells": cells, "details": details})
            figures = [" ".join(cell[1:]) if table in solo.TABLES else report.short(cell["rate"]) + cell["marks"] for cell in cells.values()]
            say(f"{system.name}, {table}, {job}: {', '.join(figures)}")
    return []


def measure_missing(args):
    for tables in SET_UPS:
        for name in args.systems:
            jobs = missing(args.results, [table for table in tables if table in args.tables], name)
            while jobs:
                if not args.smoke:
                    await_idle_machine()
                try:
                    jobs = measure(args, SYSTEMS[name], jobs)
                except Exception as error:
                    say(f"cannot set {name} up, or take it down: {explain(error)}")
                    break


def load(results, table):
    """Yields each result of a table with its system, in the order of the rows."""
    for job in TABLES[table]:
        for system in SYSTEMS:
            path = result_path(results, table, job, system)
            if path.exists():
                yield system, json.loads(path.read_text())


def load_tables(results):
    tables = {}
    for name in COMPARED:
        table = tables[name] = report.Table(columns_of(name))
        for system, result in load(results, name):
            if system == OTHER_CEPH:
                table.take_faster("ceph", result["cells"], "¶")
            else:
                table.add(system, result["title"], result["cells"])
    return tables


def write_pages(args, conditions):
    tables = load_tables(args.results)
    solo_rows = {name: [row for _, result in load(args.results, name) for row in result["cells"].values()] for name in solo.TABLES}
    pages = report.render(TREE, tables, solo_rows, conditions)
    outputs = {Path(name).name: text for name, text in pages.items()} | {"targets.md": targets.text(tables)}
    for name, text in outputs.items():
        (args.results / name).write_text(text)
    print(outputs["benchmarks.md"], outputs["targets.md"], sep="\n", flush=True)
    say(f"the pages, the plots and targets.md are in {args.results}")
    # A second attempt must not hide a wrong result of the first.
    for path in sorted(args.results.glob("logs/*/failure.txt")):
        say(f"a job has failed at least once; read {path}")

    lacking = names_of_missing(args.results, args.tables, args.systems)
    if lacking and not args.with_gaps:
        raise Failure(f"these results are missing, and another run adds them: {' '.join(lacking)}")
    if not args.publish:
        return
    lacking = names_of_missing(args.results, TABLES, ["pulsar"] if args.with_gaps else SYSTEMS)
    if lacking:
        raise Failure(f"the manual also needs these results: {' '.join(lacking)}")
    for name, text in pages.items():
        (TREE / name).write_text(text)
    say(f"rewrote {', '.join(pages)}")


def parse_args():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("results", type=Path, metavar="RESULTS", help="the directory for the results")
    add("--package", type=Path, metavar="FILE", help="Pulsar's .deb, or for a trial a program [default: built from the last commit]")
    add("--previous", type=Path, metavar="FILE", help="the same of the last release [default: built by tests/previous.sh]")
    add("--programs", type=Path, metavar="DIR", help=f"the directory with {', '.join(PROGRAMS)} [default: built with cargo]")
    add("--publish", action="store_true", help="also rewrite the README and the manual in this checkout")
    add("--with-gaps", action="store_true", help="measure nothing, and accept 'no result' where another system cannot run a job")
    add("--again", nargs="+", choices=SYSTEMS, default=[], metavar="SYSTEM", help="measure these systems again, and keep the others")
    for option, names in ("--systems", list(SYSTEMS)), ("--tables", list(TABLES)):
        add(option, nargs="+", choices=names, default=names, metavar="NAME", help=f"measure only some of: {', '.join(names)}")
    add("--smoke", action="store_true", help="run each job once for a moment, also on a busy machine, to see that it works")
    args = parser.parse_args()
    args.results = args.results.resolve()
    if args.smoke and args.publish:
        parser.error("the figures of --smoke mean nothing, so it excludes --publish")
    if args.with_gaps and (args.again or not (args.results / "conditions.json").exists()):
        parser.error("--with-gaps measures nothing, so it needs the results of a run, and excludes --again")
    if os.geteuid() != 0:
        parser.error("mounts and network namespaces need root; try with sudo")
    return args


def main():
    args = parse_args()
    for number in signal.SIGHUP, signal.SIGTERM:
        signal.signal(number, signal.default_int_handler)
    args.results.mkdir(parents=True, exist_ok=True)
    try:
        fcntl.flock(os.open(args.results, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Failure(f"another run uses {args.results}") from None

    # PostgreSQL has a user of its own, who must reach the directories.
    os.umask(0o022)
    os.environ["PATH"] = f"{databases.POSTGRES_PROGRAMS}:{os.environ['PATH']}:/usr/sbin:/sbin"
    os.environ["CEPH_CONF"] = str(SYSTEMS["ceph"].dir / "ceph.conf")
    System.program = args.results / "pulsar"
    SYSTEMS["previous"].program = args.results / "previous/pulsar"

    has_work = not args.with_gaps and (args.again or names_of_missing(args.results, args.tables, args.systems))
    if has_work:
        install(args)
    conditions = prepare_results(args)
    if args.publish and not conditions["is_packaged"]:
        raise Failure("the manual shows the figures of a package, and not of a bare program; give --package a .deb")
    if has_work:
        provide_programs(args)
        say("measuring")
        for _ in range(ATTEMPTS):
            measure_missing(args)
        (args.results / "is-measuring").unlink()
    write_pages(args, conditions)


if __name__ == "__main__":
    try:
        main()
    except (Failure, OSError) as failure:
        sys.exit(f"compare.py: {failure}")
    except KeyboardInterrupt:
        sys.exit("compare.py: interrupted; the same command without --again continues")
