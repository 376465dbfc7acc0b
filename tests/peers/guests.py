"""The jobs of guests and databases: tests/fio/guests.fio on one large file, over disks with delays."""

import json
import os
import resource
import time
from collections import Counter, namedtuple
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from systems import DISKS, HERE, WORK, run, summary

# No command empties Pulsar's cache, so it is too small to matter.
CACHE_MIB = 32
SECTOR_BYTES = 512
# Two cores could not keep faster disks busy on all nodes.
SSD_CALL_MS = 20
HDD_STREAM_SLOWDOWN = 4
# No disk makes a write durable in half of this time. An HDD needs one rotation.
DURABLE_WRITE_MS = {"ssd": SSD_CALL_MS, "hdd": 8.3}
# A system has skipped the disks if they did less than this share of a job's reads, writes or flushes.
DISKS_SHARE_MIN = 0.9
BUSY_SHARE_MAX = 0.85
SETTLE_S_MAX = 10
QUIET_BYTES_PER_S = 1 << 20

Effort = namedtuple("Effort", "rounds image_mib read_s ramp_s write_s")
FULL = Effort(rounds=3, image_mib=1024, read_s=3, ramp_s=10, write_s=10)
SMOKE = Effort(rounds=1, image_mib=96, read_s=1, ramp_s=1, write_s=1)

# One flush can cover `writes_per_flush` writes. None means that only the end of the job needs one.
Job = namedtuple("Job", "title does_write writes_per_flush", defaults=[None])
JOBS = {
    "stream-read": Job("sequential reads", False),
    "reads": Job("random reads", False),
    "sync-writes": Job("random writes with `O_DSYNC`", True, 32),
    "log": Job("a database's log", True, 1),
    "stream-write": Job("sequential writes", True),
}
TABLES = {"ssd": list(JOBS), "hdd": ["stream-read", "reads", "sync-writes"]}


def children_processor_s():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def processor_ticks():
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return Counter(ticks=sum(ticks), idle_ticks=ticks[3] + ticks[4])


def busy_share(ticks):
    return 1 - ticks["idle_ticks"] / ticks["ticks"]


def fio(system, network, image, mib, section, seconds, *options):
    jobs = WORK / "guests.fio"
    jobs.write_text(system.prepare_fio((HERE.parent / "fio/guests.fio").read_text()))
    variables = {"IMAGE": str(image), "SIZE": f"{mib}m", "ENGINE": "libaio", "SECONDS_EACH": str(seconds)}
    text = network.run("fio", "--output-format=json", f"--section={section}", *options, jobs, env=os.environ | variables)
    return json.loads(text[text.index("{") :])["jobs"][0]


def rates(report):
    sides = report["read"], report["write"]
    took_s = max(side["runtime"] for side in sides) / 1e3
    calls = sum(side["total_ios"] for side in sides)
    return {"calls": calls, "calls_per_s": calls / took_s, "mb_per_s": sum(side["io_bytes"] for side in sides) / 1e6 / took_s}


@contextmanager
def set_up(system, table, is_smoke):
    model = ["--flash", SSD_CALL_MS] if table == "ssd" else ["--rotating"]
    with system.alone("--guests", *model, "--cache-mib", CACHE_MIB) as network:
        yield Guest(system, network, table, SMOKE if is_smoke else FULL)


class Guest:
    """A system with a fully written image."""

    def __init__(self, system, network, disk, effort):
        self.system = system
        self.network = network
        self.disk = disk
        self.effort = effort
        self.title = system.title(has_guests=True)

        self.slow_down(0)
        system.create_image(network, effort.image_mib)
        self.fio("fill", 0)
        system.sync_servers()
        self.is_warm = False
        # Each run of fio pays this once, whatever its job.
        before = children_processor_s()
        self.fio("reads", 1, "--number_ios=1")
        self.start_processor_s = children_processor_s() - before

    def slow_down(self, factor):
        if self.disk == "hdd":
            run(WORK / "rotating", "delay", factor, *DISKS.glob("*.img"))
        for path in DISKS.glob("*.img.slowdown"):
            with open(path, "r+b") as file:
                file.write(bytes([factor]))

    def fio(self, section, seconds, *options):
        return fio(self.system, self.network, self.system.image, self.effort.image_mib, section, seconds, *options)

    def counts(self):
        """The kernel's counts for this system's disks, and for all processors."""
        counts = processor_ticks()
        for device in DISKS.glob(f"{self.system.peer}-?.dev"):
            fields = [int(word) for word in Path("/sys/block", device.resolve().name, "stat").read_text().split()]
            counts.update(bytes_read=fields[2] * SECTOR_BYTES, bytes_written=fields[6] * SECTOR_BYTES, flushes=fields[15])
        return counts

    def settle(self):
        """Ends the delays, and lets the last job's writes go home, so that the next job does not pay for them."""
        self.slow_down(0)
        self.system.sync_servers()
        for _ in range(SETTLE_S_MAX):
            before = self.counts()["bytes_written"]
            time.sleep(1)
            if self.counts()["bytes_written"] - before < QUIET_BYTES_PER_S:
                return

    def measure(self, _table, section):
        """Returns the job's cell by its title, and the figures of each round."""
        job = JOBS[section]
        is_stream = section.startswith("stream")
        self.settle()
        # A guest runs for long, so each system knows where the blocks lie. A stream must not meet the scattered blocks that this caches.
        if not is_stream and not self.is_warm:
            self.fio("reads", self.effort.read_s)
            self.is_warm = True
        hdd_slowdown = HDD_STREAM_SLOWDOWN if is_stream else 1
        self.slow_down(SSD_CALL_MS if self.disk == "ssd" else hdd_slowdown)

        seconds = self.effort.read_s
        options = []
        # The rounds follow the ramp at once, so a system with a log writes it home all the time. The bare disk has none, and one write
        # at a time fills none.
        if job.does_write and job.writes_per_flush != 1 and self.system.name != "bare":
            seconds = self.effort.write_s
            options = ["--time_based"]
            self.fio(section, self.effort.ramp_s, *options)
        rounds = [self.measure_round(section, seconds, options) for _ in range(self.effort.rounds)]

        found = "".join(one["marks"] for one in rounds)
        cell = summary(
            "MB/s" if is_stream else "per s",
            [one["mb_per_s" if is_stream else "calls_per_s"] for one in rounds],
            median(one["processor_us"] for one in rounds),
            "".join(mark for mark in sorted(set(found)) if 2 * found.count(mark) > len(rounds)),
        )
        return {job.title: cell}, rounds

    def measure_round(self, section, seconds, options):
        if not JOBS[section].does_write:
            self.system.drop_caches()
        daemons = self.network.daemons()
        before = self.counts()
        # RBD's client is a part of fio, so fio counts for all systems.
        processor_before_s = daemons.processor_s() + children_processor_s()
        report = self.fio(section, seconds, *options)
        processor_s = daemons.processor_s() + children_processor_s() - processor_before_s - self.start_processor_s
        counts = self.counts()
        counts.subtract(before)

        figures = rates(report)
        return figures | {
            "processor_us": max(processor_s, 0) / figures["calls"] * 1e6,
            "marks": marks(JOBS[section], report, counts, self.system.copies, self.disk),
            "counts": counts,
            "fio": report,
        }


def marks(job, report, counts, copies, disk):
    """What a reader must know about a round. report.py explains the signs."""
    read, write = report["read"], report["write"]
    found = ""
    if job.does_write:
        flushes = write["total_ios"] / job.writes_per_flush if job.writes_per_flush else 1
        share = DISKS_SHARE_MIN * copies
        if counts["flushes"] < share * flushes or counts["bytes_written"] < share * write["io_bytes"]:
            found += "†"
        # The log's writes may well stay in memory, because each is followed by its fdatasync.
        if job.writes_per_flush != 1 and write["lat_ns"]["min"] / 1e6 < DURABLE_WRITE_MS[disk] / 2:
            found += "°"
    if counts["bytes_read"] < DISKS_SHARE_MIN * read["io_bytes"]:
        found += "‡"
    if busy_share(counts) > BUSY_SHARE_MAX:
        found += "§"
    return found
