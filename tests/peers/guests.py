#!/usr/bin/env python3
"""Runs the jobs of tests/fio/guests.fio on Pulsar, its peers and a bare disk, and prints the medians as Markdown. Needs root.

All systems get the same delayed disks, which take about 12 GB of RAM. run.sh sets them up, and its --help explains the variables PULSAR,
BENCH and PEERS_DIR. Each result is a file, and a second run measures only those that are missing.
"""

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter, namedtuple
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
WORK = Path(os.environ.get("PEERS_DIR", "/var/tmp/pulsar-peers")).resolve()
DISKS = WORK / "fs/disks"

IMAGE_MIB = 1024
# No command empties Pulsar's cache, so it is too small to matter.
CACHE_MIB = 32
SECTOR_BYTES = 512
# A client that caches thousands of scattered writes would need half a minute for its last flush.
SECTORS_MAX = {"flash": 2048, "rotating": 512}
# A system has skipped the disks if they did less than this share of a job's reads, writes or flushes.
DISKS_SHARE_MIN = 0.9
BUSY_SHARE_MAX = 0.85

Job = namedtuple("Job", "title section engine mib", defaults=["libaio", IMAGE_MIB])
JOBS = {
    "stream-read": Job("sequential reads, MB/s", "stream-read"),
    "reads": Job("random reads", "reads"),
    "reads-uring": Job("random reads, `io_uring`", "reads", "io_uring"),
    "reads-threads": Job("random reads, 32 threads", "reads-threads"),
    "mixed": Job("70 % reads", "mixed"),
    "mixed-uring": Job("70 % reads, `io_uring`", "mixed", "io_uring"),
    "sectors": Job("writes of 512 bytes", "sectors"),
    "log": Job("a database's log", "log"),
    # MooseFS copies 64 MiB for a first overwrite, so the whole image would take too long.
    "snapshot": Job("first overwrites after a snapshot", "snapshot", mib=128),
    "stream-write": Job("sequential writes, MB/s", "stream-write"),
}
MARKS = {
    "†": "The system skipped flushes, so its writes were not durable.",
    "‡": "A cache served over a tenth of the reads.",
    "§": f"The processors were over {BUSY_SHARE_MAX * 100:.0f} % busy.",
    "¶": "This client had only one request in flight, so a ratio would show the depth of the queue and not the speed of Ceph.",
}
# Each thread of these jobs has one request in flight. All other jobs need asynchronous direct I/O, which libfuse 2 lacks.
SYNCHRONOUS_JOBS = {"reads-threads", "log"}


def say(text):
    print(f"{time.strftime('%T')} {text}", file=sys.stderr)


def run(*command, **options):
    return subprocess.run([str(word) for word in command], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


class System:
    """A system that run.sh has set up. All jobs run on its first node."""

    copies = 2
    # A context that holds a snapshot of the image, if the system has snapshots.
    snapshot = None

    def __init__(self, name, title):
        self.name = name
        self.title = title
        self.dir = WORK / "fs" / name
        self.image = self.dir / "n1/guest/image"

    def fio(self, job, seconds, *options):
        variables = {"IMAGE": str(self.image), "SIZE": f"{job.mib}m", "ENGINE": job.engine, "SECONDS_EACH": str(seconds)}
        command = ["fio", "--output-format=json", f"--section={job.section}", *options, HERE.parent / "fio/guests.fio"]
        text = run(*command, env=os.environ | variables)
        return json.loads(text[text.index("{") :])["jobs"][0]

    def fill(self):
        self.image.parent.mkdir(exist_ok=True)
        self.fio(Job("", "fill"), 0)
        self.drop_caches()

    def drop_caches(self):
        """Drops the data that the servers cache in their ext4. fio does the same for the client."""
        for disk in self.dir.glob("disk[123]"):
            run("sync", "--file-system", disk)
            for path in run("find", disk, "-type", "f", "-size", "+1M").splitlines():
                try:
                    with open(path, "rb") as file:
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                except FileNotFoundError:
                    pass  # The server has just freed a part of a snapshot.

    def counts(self):
        """The kernel's counts for this system's disks, and for all processors."""
        ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
        counts = Counter(ticks=sum(ticks), idle_ticks=ticks[3] + ticks[4])
        for device in DISKS.glob(f"{self.name}-?.dev"):
            fields = [int(word) for word in Path("/sys/block", device.resolve().name, "stat").read_text().split()]
            counts.update(reads=fields[0], bytes_read=fields[2] * SECTOR_BYTES, read_ms=fields[3])
            counts.update(writes=fields[4], bytes_written=fields[6] * SECTOR_BYTES, flushes=fields[15])
        return counts


class Pulsar(System):
    @contextmanager
    def snapshot(self):
        command = [WORK / "pulsar", "dev", "on", "--dir", self.dir, 1, "snapshot"]
        run(*command, "create", "dev", "before")
        yield
        run(*command, "delete", "dev", "before")


class CephFS(System):
    @contextmanager
    def snapshot(self):
        snapshot = self.image.parent / ".snap/before"
        snapshot.mkdir()
        yield
        snapshot.rmdir()

    def drop_caches(self):
        # `ceph daemon` sends the same, but needs a second to start.
        for path in self.dir.glob("run/osd.*"):
            with socket.socket(socket.AF_UNIX) as osd:
                osd.connect(str(path))
                osd.sendall(b'{"prefix": "cache drop"}\0')
                osd.makefile("rb").read()


class MooseFS(System):
    @contextmanager
    def snapshot(self):
        snapshot = self.image.with_name("before")
        run(WORK / "pulsar", "dev", "exec", "--dir", WORK / "fs/pulsar", 1, "--", "mfsmakesnapshot", self.image, snapshot)
        yield
        snapshot.unlink()


class Bare(System):
    copies = 1

    def __init__(self, name, title):
        super().__init__(name, title)
        self.image = DISKS / "bare-1.dev"


ALL = [
    Pulsar("pulsar", "Pulsar"),
    # Its snapshots are those of LVM's thin volumes, which these bricks lack.
    System("glusterfs", "GlusterFS"),
    CephFS("cephfs", "ceph-fuse 16"),
    MooseFS("moosefs", "MooseFS"),
    Bare("bare", "one bare disk"),
]
SYSTEMS = {system.name: system for system in ALL}


def is_stream(job):
    return job.section.startswith("stream")


def on_all(systems, act):
    with ThreadPoolExecutor() as pool:
        list(pool.map(act, systems))


@contextmanager
def set_up(args, disk, systems):
    """Provides the systems with their images. It reuses what an equal run with --keep has left."""
    peers = [system.name for system in systems if system.name not in ("pulsar", "bare")]
    model = ["--flash", args.flash_slowdown] if disk == "flash" else ["--rotating"]
    kept = WORK / "-".join(map(str, ["kept", *model]))
    if not kept.exists():
        run(HERE / "run.sh", "--guests", "--ram", *model, "--cache-mib", CACHE_MIB, "--only", ",".join(peers) or "none")
    try:
        if not kept.exists():
            say("filling the images")
            on_all(systems, System.fill)
        if args.keep:
            kept.touch()
        yield
    finally:
        if not args.keep:
            run(HERE / "run.sh", "--down")


def measure(system, disk, job, seconds):
    options = [f"--io_size={SECTORS_MAX[disk] * SECTOR_BYTES}"] if job.section == "sectors" else []
    with system.snapshot() if job.section == "snapshot" else nullcontext():
        system.drop_caches()
        before = system.counts()
        report = system.fio(job, seconds, *options)
        counts = system.counts()
    counts.subtract(before)
    return {"fio": report, "counts": counts}


def rate(job, result):
    sides = result["fio"]["read"], result["fio"]["write"]
    seconds = max(side["runtime"] for side in sides) / 1e3
    if is_stream(job):
        return sum(side["io_bytes"] for side in sides) / 1e6 / seconds
    return sum(side["total_ios"] for side in sides) / seconds


def marks(system, job, result):
    counts, read, write = result["counts"], result["fio"]["read"], result["fio"]["write"]
    syncs = write["total_ios"] if job.section == "log" else min(write["total_ios"], 1)
    share = DISKS_SHARE_MIN * system.copies
    found = ""
    if counts["flushes"] < share * syncs or counts["bytes_written"] < share * write["io_bytes"]:
        found += "†"
    if counts["bytes_read"] < DISKS_SHARE_MIN * read["io_bytes"]:
        found += "‡"
    if 1 - counts["idle_ticks"] / counts["ticks"] > BUSY_SHARE_MAX:
        found += "§"
    return found


def job_names(args, disk):
    """Beside seeks, the engine makes no difference."""
    return [name for name in args.jobs if disk == "flash" or JOBS[name].engine != "io_uring"]


def result_path(args, disk, name, system, number):
    return args.results / f"{disk}.{name}.{system.name}.{number + 1}.json"


def missing(args, disk, name):
    """Lists the runs that a job still needs. The systems take turns, so that a slow minute of the machine meets all of them."""
    runs = []
    for number in range(args.rounds):
        for system in args.systems:
            path = result_path(args, disk, name, system, number)
            if not path.exists() and (system.snapshot or name != "snapshot"):
                runs.append((system, path))
    return runs


def measure_all(args, disk):
    needed = {system for name in job_names(args, disk) for system, _ in missing(args, disk, name)}
    systems = [system for system in args.systems if system in needed]
    if not systems:
        return

    with set_up(args, disk, systems):
        is_warm = False
        for name in job_names(args, disk):
            job = JOBS[name]
            if disk == "rotating":
                run(WORK / "rotating", "delay", args.stream_slowdown if is_stream(job) else 1, *DISKS.glob("*.img"))
            if not is_stream(job) and not is_warm:
                # A guest runs for long, so each system knows where the blocks lie.
                on_all(systems, lambda system: system.fio(JOBS["reads"], 3 * args.seconds))
                is_warm = True

            for system, path in missing(args, disk, name):
                try:
                    result = measure(system, disk, job, args.seconds)
                except (OSError, subprocess.CalledProcessError) as error:
                    say(f"{path.stem} has failed: {error}")
                    continue
                path.write_text(json.dumps(result))
                counts = " ".join(f"{key}={count}" for key, count in result["counts"].items())
                say(f"{path.stem}: {rate(job, result):.1f}{marks(system, job, result)} ({counts})")


def load(args, disk, name, system):
    paths = [result_path(args, disk, name, system, number) for number in range(args.rounds)]
    return [json.loads(path.read_text()) for path in paths if path.exists()]


def row(args, disk, name):
    job = JOBS[name]
    cells = [job.title]
    pulsar_rate = None
    for system in args.systems:
        results = load(args, disk, name, system)
        if len(results) < args.rounds:
            cells.append("no snapshot" if name == "snapshot" and not system.snapshot else "missing")
            continue

        middle = median(rate(job, result) for result in results)
        found = "".join(marks(system, job, result) for result in results)
        if results[0]["fio"]["write"]["total_ios"]:
            # The kernel's own write-back can look like a job's last flush, but not like all flushes of the log.
            found += "".join("†" for log in load(args, disk, "log", system) if "†" in marks(system, JOBS["log"], log))
        cell = f"{middle:.0f}" if middle >= 100 else f"{middle:.1f}"
        cell += "".join(mark for mark in MARKS if 2 * found.count(mark) >= args.rounds)
        if system.name == "pulsar":
            pulsar_rate = middle
        elif system.title.startswith("ceph-fuse") and name not in SYNCHRONOUS_JOBS:
            cell += "¶"
        elif pulsar_rate:
            cell += f" ({pulsar_rate / middle:.2f} ×)"
        cells.append(cell)
    return cells


def print_tables(args):
    text = ""
    for disk in args.disks:
        head = [f"{disk}, per s", *(system.title for system in args.systems)]
        text += f"| {' | '.join(head)} |\n{'|---' * len(head)}|\n"
        for name in job_names(args, disk):
            text += f"| {' | '.join(row(args, disk, name))} |\n"
        text += "\n"

    print(f"{text}Each ratio is Pulsar's rate divided by that of the column.")
    for mark, meaning in MARKS.items():
        if mark in text:
            print(mark, meaning)


def positive(text):
    if int(text) < 1:
        raise ValueError
    return int(text)


def parse_args():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("results", type=Path, help="the directory for the results; take a new one for another program or other times")
    for option, names in ("--systems", list(SYSTEMS)), ("--disks", ["flash", "rotating"]), ("--jobs", list(JOBS)):
        add(option, nargs="+", choices=names, default=names, metavar="NAME", help="measure only these")
    add("--rounds", type=positive, default=3, metavar="N", help="the runs of each job")
    add("--seconds", type=positive, default=2, metavar="N", help="the time of a run, without its last flush")
    add("--flash-slowdown", type=positive, default=20, metavar="N", help="let flash take N times as long, so that the processors keep up")
    add("--stream-slowdown", type=positive, default=4, metavar="N", help="the same for the sequential jobs on rotating disks")
    add("--keep", action="store_true", help="leave the systems up for the next run, until 'run.sh --down'")
    add("--print", action="store_true", help="only print the results so far")
    args = parser.parse_args()
    if args.keep and len(args.disks) > 1:
        parser.error("--keep needs '--disks flash' or '--disks rotating'")
    args.systems = [system for system in ALL if system.name in args.systems]
    args.jobs = [name for name in JOBS if name in args.jobs]
    return args


def main():
    args = parse_args()
    for number in signal.SIGHUP, signal.SIGTERM:
        signal.signal(number, signal.default_int_handler)

    if not args.print:
        args.results.mkdir(parents=True, exist_ok=True)
        for disk in args.disks:
            try:
                measure_all(args, disk)
            except (OSError, subprocess.CalledProcessError) as error:
                say(f"cannot measure on {disk} disks: {error}")
            except KeyboardInterrupt:
                break

    print_tables(args)
    if any(missing(args, disk, name) for disk in args.disks for name in job_names(args, disk)):
        sys.exit("some results are missing; another run adds them")


if __name__ == "__main__":
    main()
