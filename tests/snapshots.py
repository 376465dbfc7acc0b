#!/usr/bin/env python3
"""Measures what snapshots and quotas cost, on a new cluster of three nodes with default settings. Needs root and rsync."""

import argparse
import os
import random
import shutil
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from pathlib import Path
from statistics import median

BLOCK = os.urandom(4096)
MIB = os.urandom(1 << 20)
SYSTEMS = ["plain", "snapshot", "quota"]


class Cluster:
    def __init__(self, program, top):
        self.program, self.top = program, top

    def run(self, *words, node=1):
        settings = {**os.environ, "PULSAR_CONFIG": f"{self.top}/c/state/n{node}/pulsar.toml"}
        return subprocess.run([self.program, *map(str, words)], env=settings, check=True, stdout=subprocess.PIPE).stdout

    def make(self, name):
        self.run("mkfs", name)
        for node in (1, 2):
            self.mount(name, node).mkdir()
            self.run("mount", name, self.mount(name, node), node=node)

    def mount(self, name, node=1):
        return self.top / f"{name}{node}"


@contextmanager
def new_cluster(program, parent):
    cluster = Cluster(program, Path(tempfile.mkdtemp(dir=parent)))
    try:
        cluster.run("dev", "up", "--dir", cluster.top / "c")
        yield cluster
    finally:
        for mount in filter(os.path.ismount, cluster.top.iterdir()):
            subprocess.run(["umount", "-l", mount], check=False)
        cluster.run("dev", "down", "--dir", cluster.top / "c")
        shutil.rmtree(cluster.top)


def timed(job, *arguments):
    began = time.monotonic()
    job(*arguments)
    return time.monotonic() - began


def flush(path):
    subprocess.run(["sync", "-f", path], check=True)


def create(directory, count=1000, contents=BLOCK):
    directory.mkdir()
    for number in range(count):
        (directory / str(number)).write_bytes(contents)


def stream(path, mebibytes):
    with open(path, "wb", buffering=0) as file:
        for _ in range(mebibytes):
            file.write(MIB)
        os.fsync(file.fileno())


def write_and_sync(path, blocks):
    with open(path, "r+b", buffering=0) as file:
        for block in blocks:
            os.pwrite(file.fileno(), BLOCK, block * len(BLOCK))
            os.fsync(file.fileno())


def read(path):
    with open(path, "rb", buffering=0) as file:
        while file.read(len(MIB)):
            pass


def one_round(cluster, name, number):
    """Yields the time of each job. The second node reads, so the data comes from the disks."""
    here, there = (cluster.mount(name, node) / str(number) for node in (1, 2))
    here.mkdir()
    create(here / "old", contents=4 * BLOCK)
    for file in ("database", "live", "frozen"):
        stream(here / file, 48)
    flush(here)
    frozen = there
    if name == "snapshot":
        cluster.run("snapshot", "create", name, f"s{number}")
        frozen = there.parent / ".snapshots" / f"s{number}" / there.name
    blocks = random.Random(number).sample(range(48 * 256), 300)
    (here / "log").touch()
    yield "create files of 4 KiB", timed(lambda: (create(here / "new"), flush(here)))
    yield "append 4 KiB + fsync", timed(write_and_sync, here / "log", range(500))
    yield "write a new file", timed(stream, here / "stream", 48)
    yield "read a live file", timed(read, there / "live")
    yield "read a snapshot's file", timed(read, frozen / "frozen")
    yield "first overwrite + fsync", timed(write_and_sync, here / "database", blocks)
    yield "later overwrite + fsync", timed(write_and_sync, here / "database", blocks)
    yield "rm -r of old files", timed(lambda: (shutil.rmtree(here / "old"), flush(here)))


def jobs(cluster, options):
    times = defaultdict(lambda: defaultdict(list))
    for name in SYSTEMS:
        cluster.make(name)
    cluster.run("quota", "set", "quota", "--user", "root", "--size", "1T")
    cluster.run("quota", "set", cluster.mount("quota"), "--size", "1T")
    for number in range(options.rounds):
        for name in SYSTEMS[number % 3:] + SYSTEMS[:number % 3]:
            for job, seconds in one_round(cluster, name, number):
                times[job][name].append(seconds)
    print("| job | plain, ms | time under a snapshot | with quotas |\n|---|---|---|---|")
    for job, of in times.items():
        ratios = (median(own / plain for own, plain in zip(of[name], of["plain"])) for name in SYSTEMS[1:])
        print(f"| {job} | {1000 * median(of['plain']):.0f} |", *(f"{ratio:.2f} × |" for ratio in ratios))


def longest_writes(directory, writers, meanwhile):
    """The longest call of each writer that runs during `meanwhile`."""
    calls, is_over = defaultdict(list), threading.Event()

    def write(name, chunk, pause):
        with open(directory / name, "wb", buffering=0) as file:
            while not is_over.wait(pause):
                calls[name].append((timed(file.write, chunk), time.monotonic()))

    threads = [threading.Thread(target=write, args=writer) for writer in writers]
    for thread in threads:
        thread.start()
    time.sleep(1)
    began = time.monotonic()
    meanwhile()
    is_over.set()
    for thread, (name, *_) in zip(threads, writers):
        thread.join()
        (directory / name).unlink()
    flush(directory)
    return {name: max(seconds for seconds, ended in own if ended > began) for name, own in calls.items()}


def cuts(cluster, options):
    cluster.make("cuts")
    top, waits, took = cluster.mount("cuts"), defaultdict(lambda: defaultdict(list)), []
    cases = [[("4 KiB each ms", BLOCK, 0.001)], [("the same beside a stream", BLOCK, 0.001), ("that stream", MIB, 0)]]
    sides = {
        "cut": lambda: took.append(timed(cluster.run, "snapshot", "create", "cuts", "s")),
        "none": lambda: time.sleep(took[-1]),
    }
    for writers in cases * options.rounds:
        for side, meanwhile in sides.items():
            for name, seconds in longest_writes(top, writers, meanwhile).items():
                waits[name][side].append(seconds)
        cluster.run("snapshot", "delete", "cuts", "s")
    print("| writer | its longest call during a cut, ms: median, longest | in as much time without a cut |\n|---|---|---|")
    for name, of in waits.items():
        print(f"| {name} |", *(f"{1000 * median(own):.0f}, {1000 * max(own):.0f} |" for own in of.values()))


def changes(cluster, options):
    cluster.make("many")
    top, directories, choice = cluster.mount("many"), options.files // 1000, random.Random(1).randrange
    for number in range(directories):
        create(top / str(number), contents=b"")
    cluster.run("snapshot", "create", "many", "a")
    for _ in range(1000):
        (top / str(choice(directories)) / str(choice(1000))).write_bytes(BLOCK)
    cluster.run("snapshot", "create", "many", "b")
    print(f"| 1,000 changes among {options.files:,} files | s |\n|---|---|")
    print(f"| snapshot diff | {timed(lambda: cluster.run('snapshot', 'diff', 'many', 'a', 'b', node=2)):.2f} |")
    print(f"| send --from | {timed(lambda: cluster.run('send', 'many@b', '--from', 'a', node=3)):.2f} |", flush=True)
    # A dry run into an empty directory only walks the source, so no real run is faster.
    walk = ["rsync", "-an", f"{top}/", cluster.top / "empty"]
    print(f"| rsync -an | {timed(subprocess.check_call, walk):.1f} |")


def main():
    parts = {part.__name__: part for part in (jobs, cuts, changes)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=os.path.abspath, help="the program pulsar")
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--dir", default="/var/tmp", help="the place of the disks")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--files", type=int, default=1_000_000)
    options = parser.parse_args()
    for part in [options.only] if options.only else parts:
        with new_cluster(options.program, options.dir) as cluster:
            parts[part](cluster, options)
        print(flush=True)


if __name__ == "__main__":
    main()
