"""The systems that compare.py measures. run.sh sets each one up alone, on three nodes that are network namespaces."""

import os
import re
import socket
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
WORK = Path(os.environ.get("PEERS_DIR", "/var/tmp/pulsar-peers")).resolve()
DISKS = WORK / "fs/disks"
NODES = (1, 2, 3)
# A job that takes longer has met a system that hangs.
JOB_LIMIT_S = 600


class Failure(Exception):
    """Something that a person must look into. The results so far stay."""


def run(*command, limit_s=None, statuses=(0,), **options):
    words = [str(word) for word in command]
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, errors="replace", **options)
    try:
        output, errors = process.communicate(timeout=limit_s)
    except subprocess.TimeoutExpired:
        raise Failure(f"'{' '.join(words)}' has not ended within {limit_s} s") from None
    finally:
        # Nothing waits for it, because a call on a mount that hangs may end only with that mount.
        process.kill()
    if process.returncode not in statuses:
        raise Failure(f"'{' '.join(words)}' ended with status {process.returncode}:\n{(errors or output)[-3000:]}")
    return output


def summary(unit, rates, processor_us=None, marks=""):
    """The cell of a table, from the rates of a job's rounds."""
    return {"unit": unit, "rate": median(rates), "slowest": min(rates), "fastest": max(rates), "processor_us": processor_us, "marks": marks}


def dev(verb, *words, **options):
    return run(WORK / "pulsar", "dev", "--dir", WORK / "fs/pulsar", verb, *words, **options)


def version_of(*command):
    return re.search(r"\d+\.\d+(\.\d+)?", run(*command))[0]


class Network:
    """The namespaces of the nodes. Only the system under test has processes there."""

    def __init__(self):
        self.prefix = "/run/netns/" + dev("exec", 1, "--", "ip", "netns", "identify").strip().removesuffix("-n1")
        self.switch = f"{self.prefix}-switch"

    def run(self, *command, **options):
        """Runs a client on the first node."""
        return run("nsenter", f"--net={self.prefix}-n1", "--", *command, limit_s=JOB_LIMIT_S, **options)

    def daemons(self):
        inodes = {os.stat(f"{self.prefix}-n{node}").st_ino for node in NODES}
        pids = []
        for path in Path("/proc").glob("[0-9]*"):
            try:
                if os.stat(path / "ns/net").st_ino in inodes:
                    pids.append(int(path.name))
            except (FileNotFoundError, ProcessLookupError, PermissionError):
                pass  # It has ended, or belongs to a machine around this one.
        return Daemons(pids)


class Daemons:
    """The processes of a system on all nodes, with its FUSE clients."""

    def __init__(self, pids):
        self.seconds_of = dict.fromkeys(pids, 0.0)

    def processor_s(self):
        for pid in self.seconds_of:
            # This is the clock that clock_getcpuclockid(3) returns. /proc counts only hundredths of a second.
            clock = ~pid << 3 | 2
            try:
                self.seconds_of[pid] = time.clock_gettime(clock)
            except OSError:
                pass  # A helper has ended, and keeps its last time.
        return sum(self.seconds_of.values())


class System:
    copies = 2
    # The options of run.sh that it always needs.
    options = ()
    is_pulsar = False
    # The program `pulsar`, which compare.py sets. The other systems need it for their network.
    program = None

    def __init__(self, name, peer=None):
        self.name = name
        # Its name in run.sh.
        self.peer = peer or name
        self.dir = WORK / "fs" / self.peer
        self.image = self.dir / "n1/image"

    def title(self, has_guests):
        """The head of its column, which names the version and the client."""
        raise NotImplementedError

    def prepare_fio(self, jobs):
        """Adapts the text of fio's jobs to this system's client."""
        return jobs

    def create_image(self, network, mib):
        """fio creates an ordinary file itself."""

    def sync_servers(self):
        for disk in self.dir.glob("disk[123]"):
            run("sync", "--file-system", disk)

    def drop_caches(self):
        """Drops the data that the servers cache in their ext4. fio does the same for the client."""
        for disk in self.dir.glob("disk[123]"):
            for path in run("find", disk, "-ignore_readdir_race", "-type", "f", "-size", "+1M").splitlines():
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    @contextmanager
    def alone(self, *options):
        """Sets the system up with these options of run.sh, and yields its network."""
        try:
            run(HERE / "run.sh", "--ram", "--only", only([self]), *self.options, *options, env=os.environ | {"PULSAR": str(self.program)})
            if not self.is_pulsar:
                # Pulsar's cluster has only provided the network.
                run("umount", "--internal-only", *(WORK / f"fs/pulsar/n{node}" for node in NODES))
                dev("kill", *NODES)
            yield Network()
        finally:
            take_down()


def only(systems):
    """The value of run.sh's option --only."""
    return ",".join(system.peer for system in systems if system.peer not in ("pulsar", "bare")) or "none"


def take_down():
    if (WORK / "made-by-run.sh").exists():
        # A second Ctrl-C must not reach it.
        run(HERE / "run.sh", "--down", start_new_session=True)


class Pulsar(System):
    is_pulsar = True

    def title(self, has_guests):
        return "Pulsar (FUSE)"


class LastRelease(Pulsar):
    def title(self, has_guests):
        return run(self.program, "--version").strip()


class GlusterFS(System):
    def title(self, has_guests):
        return f"GlusterFS {version_of('glusterfs', '--version')} (FUSE)"


class MooseFS(System):
    def title(self, has_guests):
        return f"MooseFS {version_of('mfsmaster', '-v')} (FUSE)"


class Ceph(System):
    def title(self, has_guests):
        client = "librbd" if has_guests else f"ceph-fuse {version_of(WORK / 'ceph-fuse', '--version')}"
        return f"Ceph {version_of('ceph-osd', '--version')} ({client})"

    def prepare_fio(self, jobs):
        # RBD has no O_DSYNC, because without its cache each write is durable when it returns.
        jobs = re.sub(r"^filename=.*\n", "", jobs, flags=re.M)
        # fio's engine knows only one kind of flush.
        jobs = jobs.replace("fdatasync=", "fsync=")
        return re.sub(r"^ioengine=.*", "ioengine=rbd\npool=rbd\nrbdname=image", jobs, flags=re.M)

    def create_image(self, network, mib):
        network.run("rbd", "create", "image", "--size", mib)

    def drop_caches(self):
        # `ceph daemon` sends the same, but needs a second to start.
        for path in self.dir.glob("run/osd.*"):
            with socket.socket(socket.AF_UNIX) as osd:
                osd.connect(str(path))
                osd.sendall(b'{"prefix": "cache drop"}\0')
                osd.makefile("rb").read()


class CephWithLibfuse2(Ceph):
    """With libfuse 3, the kernel asks ceph-fuse for the attributes at each read. So this client is far faster for cached reads."""

    options = ("--system-ceph-fuse",)


class Bare(System):
    copies = 1

    def __init__(self, name):
        super().__init__(name)
        self.image = DISKS / "bare-1.dev"

    def title(self, has_guests):
        return "one bare disk"


ALL = [
    Pulsar("pulsar"),
    # It runs directly after the package, because a machine's speed drifts.
    LastRelease("previous", "pulsar"),
    GlusterFS("glusterfs"),
    Ceph("ceph", "cephfs"),
    CephWithLibfuse2("ceph-libfuse2", "cephfs"),
    MooseFS("moosefs"),
    Bare("bare"),
]
SYSTEMS = {system.name: system for system in ALL}
