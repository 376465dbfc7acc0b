"""The jobs of databases on one node, on the mounts of files.py. Each database is larger than its own cache, and fits into the kernel's.

Pulsar's speed depends on the place of the files, so it runs a job in several places. The other systems have only one kind of directory.
"""

import json
import os
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from collections import namedtuple
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import files
import guests
from systems import HERE, JOB_LIMIT_S, WORK, Failure, dev, run, summary

SETTING = "cache=always"
DEFAULT_SETTING = "cache=auto"
# The places. Each is also the end of the titles of its rows.
ANYWHERE = ""
IN_VOLUME = ", in an exclusive volume"
AS_SERVICE = ", as a service"
WITH_SETTING = f", with the setting `{SETTING}`"

CACHED_READS = "read 4 KiB at random, through a writable descriptor"
MIXED = "read and write 4 KiB at random (70:30), 2 threads"
# The suite's writes get no row, because guests.py runs such jobs for long enough.
BLOCKS = files.Suite("blocks", {CACHED_READS: CACHED_READS, MIXED: MIXED}, seconds=0.5)

SQLITE_ROWS = 100_000
SQLITE_S = 1
SQLITE_MODES = {"delete": "SQLite", "wal": "SQLite in WAL mode"}

POSTGRES_PROGRAMS = "/usr/lib/postgresql/15/bin"
POSTGRES_DIR = WORK / "postgres"
POSTGRES_PORT = 5432
POSTGRES_CLIENT = ("--host", POSTGRES_DIR, "--port", POSTGRES_PORT, "--username", "postgres")
# The server then also ends with a compare.py that is killed.
AS_POSTGRES = ("setpriv", "--reuid", "postgres", "--regid", "postgres", "--clear-groups", "--pdeathsig", "QUIT")
POSTGRES_WAIT_S = 120
SHARED_BUFFERS_MB = 4
# One unit has 100,000 rows, and takes 15 MB.
PGBENCH_SCALE = 4
PGBENCH_S = 3
SELECTS = "PostgreSQL: `pgbench -S`"
TPC_B = "PostgreSQL: TPC-B"

IMAGE_MIB = 256
IMAGE_S = 2
IMAGE_ROWS = {
    "reads": "a guest with `O_DIRECT`: random reads",
    "mixed": "a guest with `O_DIRECT`: random, 70 % reads",
    "sync-writes": "a guest with `O_DIRECT`: random writes with `O_DSYNC`",
}


def call_driver(call):
    """Asks the first node's volume driver, as Docker would."""
    body = json.dumps({"Name": "bench", "ID": "bench"})
    with socket.socket(socket.AF_UNIX) as driver:
        driver.settimeout(JOB_LIMIT_S)
        driver.connect(str(WORK / "fs/pulsar/state/n1/volumes/docker.sock"))
        driver.sendall(f"POST /VolumeDriver.{call} HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        answer = json.loads(driver.makefile("rb").read().partition(b"\r\n\r\n")[2])
    if answer.get("Err"):
        raise Failure(f"the volume driver refuses {call}: {answer['Err']}")
    return answer


def pulsar(*words):
    return dev("on", 1, *words, limit_s=JOB_LIMIT_S)


@contextmanager
def directory_in(place, system):
    """Yields an empty directory. It stays after a failure, because its mount may hang, and the whole set-up ends anyway."""
    if place == IN_VOLUME:
        # A volume is exclusive only while the driver has given it to a container.
        pulsar("docker", "enable")
        pulsar("volume", "create", "bench", "--exclusive")
        yield Path(call_driver("Mount")["Mountpoint"])
        call_driver("Unmount")
        pulsar("volume", "remove", "bench", "--yes")
        return

    if place == WITH_SETTING:
        pulsar("fs", "set", "dev", SETTING)
    directory = system.dir / "n1/database"
    run("mkdir", directory, limit_s=JOB_LIMIT_S)
    yield directory
    run("rm", "-r", directory, limit_s=JOB_LIMIT_S)
    if place == WITH_SETTING:
        pulsar("fs", "set", "dev", DEFAULT_SETTING)


@contextmanager
def cores_awake():
    """Keeps the cores awake as bench does for its own jobs. Sleeping ones would favour Pulsar, which polls."""
    with subprocess.Popen([os.environ["BENCH"], "--spin"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, process_group=0) as spinners:
        answer = spinners.stdout.readline().strip()
        if answer != "ready":
            print(f"idle cores will sleep, which favours servers that poll: {answer}", file=sys.stderr)
        yield


def copy_durably(source, directory):
    run("cp", "--recursive", "--preserve=mode,ownership", source, directory, limit_s=JOB_LIMIT_S)
    run("sync", "--file-system", directory, limit_s=JOB_LIMIT_S)


def cell_of(rounds, timeline):
    marks = files.stall_mark([one["longest_ms"] for one in rounds if "longest_ms" in one])
    return summary("per s", [one["rate"] for one in rounds], timeline.each_step_us(rounds), marks)


def blocks(mounts, directory, _place):
    return mounts.bench(BLOCKS, [directory])


def sqlite(journal_mode, mounts, directory, _place):
    rows = SQLITE_ROWS // mounts.divisor
    seed = WORK / "seed.sqlite"
    if not seed.exists():
        with closing(sqlite3.connect(seed)) as database, database:
            database.execute("create table t (id integer primary key, changes integer, text text)")
            database.executemany("insert into t values (?, 2, hex(randomblob(100)))", ([row] for row in range(rows)))
    copy_durably(seed, directory)

    words = [directory / seed.name, journal_mode, rows, mounts.rounds, SQLITE_S / mounts.divisor]
    with cores_awake(), files.Timeline(mounts.network.daemons()) as timeline:
        rounds = json.loads(run(sys.executable, "-B", HERE / "sqlite_job.py", *words, limit_s=JOB_LIMIT_S))
    name = SQLITE_MODES[journal_mode]
    return {f"{name}: read a row": cell_of(rounds["read"], timeline), f"{name}: commit": cell_of(rounds["commit"], timeline)}, rounds


def await_postgres(log):
    end_s = time.monotonic() + POSTGRES_WAIT_S
    while subprocess.run(["pg_isready", "--quiet", *map(str, POSTGRES_CLIENT)]).returncode != 0:
        if time.monotonic() > end_s:
            raise Failure(f"PostgreSQL has not started within {POSTGRES_WAIT_S} s:\n{log()[-3000:]}")
        time.sleep(0.2)


@contextmanager
def postgres_server(data, place):
    command = [shutil.which("postgres"), "-D", data]
    if place == AS_SERVICE:
        pulsar("ha", "add", "bench", "--on", "n1", "--dir", data, "--user", "postgres", "--", *command)
        await_postgres(lambda: pulsar("ha", "logs", "bench"))
        yield
        pulsar("ha", "remove", "bench")
        return

    log = WORK / "logs/postgres.log"
    with open(log, "w") as file:
        server = subprocess.Popen([*AS_POSTGRES, *command], stdin=subprocess.DEVNULL, stdout=file, stderr=file, cwd="/")
    try:
        await_postgres(log.read_text)
        yield
    finally:
        # The data is of no use, so the server need not write its checkpoint.
        server.send_signal(signal.SIGQUIT)
    server.wait(POSTGRES_WAIT_S)


def postgres_seed(scale):
    """Makes the database on the local disk, because each system must only copy it then."""
    seed = POSTGRES_DIR / "seed"
    if seed.exists():
        return seed
    # The server trusts each client, so no other user may reach its socket.
    POSTGRES_DIR.mkdir(mode=0o700)
    shutil.chown(POSTGRES_DIR, "postgres")
    run(*AS_POSTGRES, "initdb", "--no-sync", "--no-locale", "--auth", "trust", seed, cwd="/")
    settings = {"listen_addresses": "", "unix_socket_directories": POSTGRES_DIR, "port": POSTGRES_PORT}
    settings |= {"shared_buffers": f"{SHARED_BUFFERS_MB}MB", "autovacuum": "off"}
    with open(seed / "postgresql.conf", "a") as file:
        file.writelines(f"{name} = '{value}'\n" for name, value in settings.items())

    with postgres_server(seed, ANYWHERE):
        run("pgbench", *POSTGRES_CLIENT, "--initialize", "--scale", scale, "postgres")
        # Each copy would otherwise begin with a recovery, and sync all of its files.
        run(*AS_POSTGRES, "pg_ctl", "stop", "--pgdata", seed, cwd="/")
    return seed


def pgbench(script, seconds):
    begun_s = files.clock_s()
    options = ["--no-vacuum", "--protocol", "prepared", "--builtin", script, "--time", seconds]
    output = run("pgbench", *POSTGRES_CLIENT, *options, "postgres", limit_s=JOB_LIMIT_S, env=os.environ | {"LC_ALL": "C"})
    steps = int(re.search(r"actually processed: (\d+)", output)[1])
    return {"begun_s": begun_s, "ended_s": files.clock_s(), "steps": steps, "rate": float(re.search(r"^tps = ([\d.]+)", output, re.M)[1])}


def postgres(mounts, directory, place):
    copy_durably(f"{postgres_seed(max(PGBENCH_SCALE // mounts.divisor, 1))}/.", directory)
    seconds = max(PGBENCH_S // mounts.divisor, 1)
    # A service runs in its node's network, where it would pass for a daemon.
    daemons = mounts.network.daemons()
    with postgres_server(directory, place), cores_awake(), files.Timeline(daemons) as timeline:
        # This brings the table and its index into the caches.
        run("psql", *POSTGRES_CLIENT, "--no-psqlrc", "--command", "select count(filler) from pgbench_accounts", "postgres", limit_s=JOB_LIMIT_S)
        pgbench("select-only", seconds)
        rounds = {}
        for title, script in (SELECTS, "select-only"), (TPC_B, "tpcb-like"):
            rounds[title] = [pgbench(script, seconds) for _ in range(mounts.rounds)]
    return {title: cell_of(rounds[title], timeline) for title in rounds}, rounds


def image(mounts, directory, _place):
    """Slow disks would hide what a guest's requests cost the daemon."""
    fio = partial(guests.fio, mounts.system, mounts.network, directory / "image", IMAGE_MIB // mounts.divisor)
    fio("fill", 0)
    reports = {}
    with cores_awake():
        for section, title in IMAGE_ROWS.items():
            reports[title] = [fio(section, max(IMAGE_S // mounts.divisor, 1), "--time_based") for _ in range(mounts.rounds)]
    cells = {title: summary("per s", [guests.rates(report)["calls_per_s"] for report in reports[title]]) for title in reports}
    return cells, reports


Job = namedtuple("Job", "measure places")
TABLES = {
    "databases": {
        "blocks": Job(blocks, [ANYWHERE, IN_VOLUME, WITH_SETTING]),
        "sqlite": Job(partial(sqlite, "delete"), [ANYWHERE, IN_VOLUME, WITH_SETTING]),
        "sqlite-wal": Job(partial(sqlite, "wal"), [ANYWHERE]),
        "postgres": Job(postgres, [ANYWHERE, AS_SERVICE]),
    },
    # Only Pulsar's releases run this one. The other systems have their settings for images only in guests.py.
    "images": {"image": Job(image, [IN_VOLUME])},
}
PLACES = {place for jobs in TABLES.values() for job in jobs.values() for place in job.places}


def needs_nothing(row):
    """Whether a row holds in any directory, with the default settings."""
    return not row.endswith(tuple(PLACES - {ANYWHERE}))


def measure(mounts, table, name):
    """Returns the cells of a job by their titles, and its details by the place."""
    job = TABLES[table][name]
    cells = {}
    details = {}
    for place in job.places:
        # A release without the setting has no such rows.
        if place == WITH_SETTING and SETTING not in run(mounts.system.program, "fs", "set", "--help"):
            continue
        if place != ANYWHERE and not mounts.system.is_pulsar:
            cells[place] = cells[ANYWHERE]
            continue
        with directory_in(place, mounts.system) as directory:
            cells[place], details[place] = job.measure(mounts, directory, place)
    return {title + place: cells[place][title] for title in cells[job.places[0]] for place in cells}, details
