#!/usr/bin/env python3
"""Changes files on the first node of a cluster, and watches them on the second: `events.py PULSAR CLUSTER CHECK…`, as root.

CLUSTER is the directory of `pulsar dev`. Each CHECK names a function below.
"""
import ctypes
import itertools
import json
import os
import random
import select
import signal
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

KINDS = dict(MODIFY=0x2, ATTRIB=0x4, CLOSE_WRITE=0x8, MOVED_FROM=0x40, MOVED_TO=0x80, CREATE=0x100, DELETE=0x200,
             DELETE_SELF=0x400, MOVE_SELF=0x800, OVERFLOW=0x4000, IGNORED=0x8000, ISDIR=0x4000_0000)
CHANGES, NAMES = 0xfce, 0x3c0
LIMIT = 60
libc = ctypes.CDLL(None, use_errno=True)


class Watch:
    """Keeps its events as lines such as `CREATE ./name`. The cookies of renames count from 1."""

    def __init__(self, top, paths=(".",), mask=CHANGES):
        self.file = open(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "rb", buffering=0)
        self.paths = {libc.inotify_add_watch(self.file.fileno(), os.fsencode(top / path), mask): path for path in paths}
        assert -1 not in self.paths
        self.events, self.cookies = [], {0: ""}

    def read(self):
        while data := self.file.read(4096):
            while data:
                watch, mask, cookie, size = struct.unpack_from("iIII", data)
                name, data = os.fsdecode(data[16:16 + size].rstrip(b"\0")), data[16 + size:]
                kinds = ",".join(kind for kind, bit in KINDS.items() if mask & bit)
                event = f"{kinds} {self.paths.get(watch)}/{name}" + self.cookies.setdefault(cookie, f" {len(self.cookies)}")
                if self.events[-1:] != [event]:
                    self.events.append(event)
        return self.events

    def wait(self, holds, wanted):
        end = time.monotonic() + LIMIT
        while not holds(self.read()):
            assert time.monotonic() < end, f"TIME LIMIT: {wanted}, but the watch has {self.events[-60:]}"
            select.select([self.file], [], [], 0.1)

    def expect(self, *wanted):
        self.wait(set(wanted).issubset, wanted[:60])

    def follow(self, other, cause):
        """Waits for the events that the changing node's own kernel has raised."""
        wanted = other.read()
        self.wait(lambda events: len(events) >= len(wanted), f"{cause} raises {wanted}")
        assert self.events == wanted, f"{cause} raises {wanted}, but the watch has {self.events}"

    def add_up_to(self, directory, before=()):
        def names(events):
            is_there = dict.fromkeys(before, True)
            for kinds, path, *_ in map(str.split, events):
                if kinds.startswith(("CREATE", "DELETE", "MOVED")):
                    is_there[path[2:]] = kinds.startswith(("CREATE", "MOVED_TO"))
            return set(filter(is_there.get, is_there))

        listing = set(os.listdir(directory))
        self.wait(lambda events: names(events) == listing, listing)


def sh(line):
    subprocess.run(["sh", "-ec", line], cwd=near, check=True)


def dev(*words):
    return subprocess.check_output([pulsar, "dev", "--dir", cluster, *map(str, words)], text=True).strip()


def status():
    command = subprocess.run([pulsar, "dev", "--dir", cluster, "on", "2", "status", "--json"], stdout=subprocess.PIPE)
    return json.loads(command.stdout)


def gaps(key="gaps"):
    return status()["mounts"][0]["events"][key]


def settle():
    """Waits for the events of all earlier changes, because a new watch could still get them."""
    watch = Watch(cluster / "n2/marks", mask=NAMES)
    for _ in range(2):
        watch.expect("CREATE,ISDIR ./" + Path(tempfile.mkdtemp(dir=cluster / "n1/marks")).name)


def begin(line=":"):
    """Continues in a new directory, which the line fills."""
    global near, far
    near = Path(tempfile.mkdtemp(dir=cluster / "n1"))
    far = cluster / "n2" / near.name
    sh(line)
    settle()


@contextmanager
def unwritten():
    """Holds the first node's write-behind. The first echo in a directory takes its token, so that comes before."""
    sh("mkdir first; rmdir first")
    settle()
    sh("sync -f .")
    hold = cluster / "state/n1/control.hold"
    hold.touch()
    yield
    hold.unlink()


def echo():
    """The process that raises the second node's events."""
    daemon = (cluster / "state/n2/data/pulsard.pid").read_text().split()[0]
    for stat in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if {b"Name:\tpulsar-echo", f"PPid:\t{daemon}".encode()} <= set(stat.read_bytes().splitlines()):
                return int(stat.parent.name)
    raise AssertionError("the second node has no echo")


@contextmanager
def stopped_echo():
    process = echo()
    os.kill(process, signal.SIGSTOP)
    yield
    os.kill(process, signal.SIGCONT)


@contextmanager
def behind():
    """The second node waits for its echo, and takes no further records."""
    watch = Watch(cluster / "n2/marks", mask=NAMES)
    with watch.file, stopped_echo():
        for _ in range(4):
            tempfile.mkdtemp(dir=cluster / "n1/marks")
            time.sleep(0.4)
        yield


# The files at the start, the watches, and the changes.
SCENES = [
    (":", ".", "echo a >file; mkdir dir; ln -s file link; mkfifo pipe; rm file link pipe; rmdir dir"),
    ("echo a >file", ".", "echo b >>file; chmod 600 file; touch file; truncate -s 1 file; chown 7 file; chmod 711 ."),
    ("mkdir in out far; : >in/a; : >far/b", "in out", "mv in/a out; mv far/b in; mv out/a far; mv in/b in/c"),
    ("echo a >file", "file", "echo b >>file; chmod 600 file; ln file link; rm link; mv file moved; rm moved"),
    ("echo a >log", ". log", "mv log old; echo b >log; echo c >>old; mv log old"),
    ("mkdir -p top/sub; : >top/sub/a", ". top top/sub", "mv top moved; echo b >moved/sub/b; rm -r moved"),
    ("mkdir tmp new", "new", "echo a >tmp/mail; ln tmp/mail new; rm tmp/mail"),
    ("mkdir one; ln -s one data", ".", "mkdir two; ln -s two next; mv -T next data; rmdir one"),
]


def scenes():
    for before, paths, steps in SCENES:
        begin(before)
        here, there = Watch(near, paths.split()), Watch(far, paths.split())
        for step in steps.split("; "):
            sh(step)
            there.follow(here, step)
            settle()
        there.follow(here, steps)


def exchanges():
    """The watching node's kernel has the directories, but not the files."""
    at_cwd, exchange = -100, 2
    begin("mkdir one two; touch first second one/third")
    here, there = (Watch(top, [".", "one", "two"]) for top in (near, far))
    for names in ("first", "second"), ("first", "one/third"), ("one", "two"), ("second", "two"):
        old, new = (os.fsencode(near / name) for name in names)
        assert libc.renameat2(at_cwd, old, at_cwd, new, exchange) == 0
        there.follow(here, names)
        settle()


def random_changes():
    """The calls do not wait for their events. With an odd seed, the watching node looks at the new names first."""
    places = ["a", "b", "c", "a/a", "a/b", "b/a", "b/c", "a/a/c"]
    for seed in range(int(os.environ.get("PULSAR_SEEDS", 4))):
        begin("mkdir -p a/a b")
        chance = random.Random(seed)
        paths = chance.sample([".", "a", "b", "a/a"], 3)
        here, there = Watch(near, paths, NAMES), Watch(far, paths, NAMES)
        for _ in range(100):
            call = chance.choice([os.mknod, os.mkdir, os.unlink, os.rmdir, os.link, os.rename, os.rename])
            names = chance.sample(places, 2 if call in (os.link, os.rename) else 1)
            with suppress(OSError):
                call(*(near / name for name in names))
                if seed % 2:
                    os.lstat(far / names[-1])
        settle()
        wanted, got = ([event for event in watch.read() if "IGNORED" not in event] for watch in (here, there))
        assert wanted and got == wanted, f"seed {seed} raises {wanted}, but the watch has {got}; status counts {gaps()} gaps"


def busy_name():
    """The watching node finds a new directory at a name during each of many attempts of an echo."""
    begin("mkdir name spare; cd spare; seq 24 | xargs mkdir")
    here, there = Watch(near, mask=NAMES), Watch(far, mask=NAMES)

    def replace(number):
        os.rename(near / f"spare/{number}", near / "name")
        os.lstat(far / "name")

    with stopped_echo():
        os.rename(near / "name", near / "moved")
        replace(1)
    for number in range(2, 25):
        # An attempt gives a program 100 ms to enter the directory that it has found.
        time.sleep(0.06)
        replace(number)
    settle()
    assert there.read() == here.read(), f"the changes raise {here.events}, but the watch has {there.events}"


def saves():
    """Each watch is new, and the daemon has had no request for it."""
    begin("echo 0 >file")
    for number in range(5):
        os.stat(far / "file")
        watch = Watch(far, ["file"])
        (near / "file").write_text(str(number))
        watch.expect("MODIFY file/", "CLOSE_WRITE file/")
        assert (far / "file").read_text() == str(number)
        sh("echo next >new; mv new file")
        watch.expect("DELETE_SELF file/", "IGNORED file/")


def last_write():
    """Writes merge, but the last one has an event although the file stays open."""
    begin(": >log")
    watch = Watch(far, ["log"])
    with open(near / "log", "wb", buffering=0) as log:
        for _ in range(5):
            log.write(b"line")
            watch.expect("MODIFY log/")
            watch.events.clear()


def last_close():
    """The events of appends merge, but the last close comes after the last line."""
    begin(": >log")
    watch, sizes = Watch(far, [".", "log"]), []

    def has_read_all(events):
        if events[-1:] == ["CLOSE_WRITE log/"]:
            sizes.append((far / "log").stat().st_size)
            events.clear()
        return 100 in sizes

    with subprocess.Popen(["sh", "-c", "for line in $(seq 100); do echo >>log; sleep 0.005; done"], cwd=near):
        watch.wait(has_read_all, "a close after the last line")


def busy_log():
    """A late watcher catches up, although the writer closes its file after each line."""
    begin(": >log")
    watch = Watch(far)
    with stopped_echo():
        sh("mkdir first; sleep 1; for line in $(seq 300); do echo $line >>log; done; mkdir last; sleep 1.1")
    watch.expect("CREATE,ISDIR ./last")
    settle()
    events = [event for event in watch.read() if event.endswith("log")]
    assert len(events) < 200 and events[-2:] == ["MODIFY ./log", "CLOSE_WRITE ./log"], (len(events), events[-2:])


def marker():
    """A late watcher hears of a file before its marker, although the writer has rewritten the file since."""
    begin(": >data")
    watch = Watch(far)
    with stopped_echo():
        sh("for step in $(seq 40); do mkdir $step; sleep 0.05; done; echo a >data; mkdir ready; echo b >data; sleep 1.1")
    watch.expect("CLOSE_WRITE ./data", "CREATE,ISDIR ./ready")
    assert watch.events.index("CLOSE_WRITE ./data") < watch.events.index("CREATE,ISDIR ./ready"), watch.events[-6:]


def delay():
    """`status` tells of events that have come late."""
    begin()
    watch = Watch(far)
    with stopped_echo():
        sh("mkdir late; sleep 11")
    watch.expect("CREATE,ISDIR ./late")
    settle()
    notes = [note["code"] for note in status().get("notes", [])]
    assert "events_late" in notes, notes


def expect_new_file(written, watched):
    watch = Watch(watched)
    (written / "new").write_text("text")
    watch.expect("CREATE ./new", "CLOSE_WRITE ./new")


def other_mounts():
    begin("mkdir bound path")
    expect_new_file(cluster / "n1", cluster / "n2")
    box = cluster / "box"
    box.mkdir()
    sh(f"mount --bind -o ro '{far}/bound' '{box}'")
    try:
        expect_new_file(near / "bound", box)
    finally:
        sh(f"umount '{box}'")

    dev("on", 2, "mount", f"dev:/{near.name}/path", box)
    try:
        expect_new_file(near / "path", box)
    finally:
        sh(f"umount '{box}'")


def volumes():
    dev("on", 1, "volume", "create", "shared", "--size", "10M")
    dev("on", 1, "fs", "set", "pulsar.volumes", "events=on")
    expect_new_file(*(Path(dev("on", node, "volume", "path", "shared")) for node in (1, 2)))


def races():
    """All nodes make and remove the same names. So records cross, and the watcher's own changes overtake echoes."""
    begin()
    watch = Watch(far, mask=NAMES)
    for number, nodes in enumerate(list(itertools.permutations("123")) * 8):
        for node, call in zip(nodes, [os.mknod, os.unlink, os.mknod][:2 + number // 24]):
            call(cluster / f"n{node}" / near.name / str(number))
    settle()
    watch.add_up_to(near)


def watcher_returns():
    """No sweep could name a removed file, so the daemon must have continued at its old position."""
    begin("touch pause crash stop restart; sync -f .")
    watch = Watch(far)
    for leave, come_back in ("pause", "resume"), ("crash", "start"), ("stop", "start"):
        dev(leave, 2)
        sh(f"rm {leave}; echo text >after-{leave}")
        dev(come_back, 2)
        watch.expect(f"DELETE ./{leave}", f"CREATE ./after-{leave}", f"CLOSE_WRITE ./after-{leave}")

    dev("on", 2, "restart")
    sh("rm restart")
    watch.expect("DELETE ./restart")
    assert watch.events.count("DELETE ./pause") == 1, watch.events


def flood():
    """Fills the ring with records that have long names."""
    for name, number in itertools.product("ab", range(6)):
        os.link(near / "flood" / name, near / "flood" / f"{name * 250}{number}")
    for name in "ab" * 3500:
        os.utime(near / "flood" / name)


def overrun():
    """The ring overflows while the watcher is away."""
    begin("mkdir grows rests flood; touch file gone grows/old rests/old flood/a flood/b; sync -f .; sleep 3")
    watch = Watch(far, ["grows", "rests", "file", "gone"])
    dev("stop", 2)
    sh("echo text >grows/new; echo text >file; rm gone")
    flood()

    dev("start", 2)
    watch.expect("MODIFY,ISDIR grows/", "CREATE grows/new", "CLOSE_WRITE grows/new", "MODIFY file/", "ATTRIB gone/")
    # The sweep does not know the removed name, and new kernels keep the watch while they cache that.
    assert not (far / "gone").exists()
    watch.expect("DELETE_SELF gone/")
    assert not any("rests" in event or "old" in event for event in watch.events), watch.events
    assert gaps() > 0


def hidden_moves():
    """Old files move in a gap. Neither a later write hides that, nor one to the file that had the name before."""
    begin("mkdir in out out/dir flood; touch in/replaced out/replaced out/file flood/a flood/b; sync -f .; sleep 3")
    # The next daemon knows no event of these names.
    dev("on", 2, "restart")
    settle()
    watch = Watch(far, ["in"])
    sh("echo text >in/replaced")
    watch.expect("CLOSE_WRITE in/replaced")
    with behind():
        sh("mv out/* in")
        flood()
        sh("chmod 750 in/file in/dir")
    watch.expect("CREATE in/replaced", "CREATE in/file", "CLOSE_WRITE in/file", "CREATE,ISDIR in/dir")


def long_repair():
    """A new change overtakes the thousands of corrections after a gap."""
    begin("mkdir other flood; touch flood/a flood/b")
    watch = Watch(far, [".", "other"])
    dev("stop", 2)
    sh("seq 2000 | xargs touch")
    flood()

    with ThreadPoolExecutor() as threads:
        start = threads.submit(dev, "start", 2)
        watch.expect("MODIFY,ISDIR ./")
        with stopped_echo():
            early = len(watch.read())
            sh("mkdir other/marker; sleep 2")
    start.result()
    assert early < 2000, "TIME LIMIT: the echo has stopped too late"

    marker = "CREATE,ISDIR other/marker"
    watch.expect(marker, *(f"CREATE ./{number + 1}" for number in range(2000)))
    creations = [event for event in watch.events if event.startswith("CREATE")]
    assert creations[-1] != marker, "the marker has waited for all corrections"


def snapshots():
    """The sweep after a gap leaves the inodes of a snapshot alone, although the live tree lacks them."""
    begin("mkdir flood; touch flood/a flood/b; echo text >file")
    dev("on", 1, "snapshot", "create", "dev@backup")
    past = cluster / "n2/.snapshots/backup" / near.name
    live, watch = Watch(far), Watch(past, [".", "file"])
    with open(past / "file") as file:
        dev("stop", 2)
        sh("mkdir new")
        flood()
        dev("start", 2)
        live.expect("CREATE,ISDIR ./new")
        settle()
        assert file.read() == "text\n"
    assert not watch.read(), watch.events


def removed_pipe():
    """The sweep knows the kind of an inode that only the kernel still has."""
    begin("mkdir flood; touch flood/a flood/b; mkfifo pipe")
    watch = Watch(far, ["pipe"])
    dev("stop", 2)
    sh("rm pipe")
    flood()
    dev("start", 2)
    watch.expect("ATTRIB pipe/")


# Only the parts of a Maildir begin near their parents, as files do.
MKDIR_NEARBY = "mkdir new; mv new"


def reuse(number, make="echo text >"):
    """Makes inodes until one has this freed number. Returns its name, if the allocator has obliged."""
    for name in map(str, range(100)):
        sh(f"sync -f .; {make} {name}")
        if (near / name).stat().st_ino == number:
            return name
    return None


def reused_number():
    """A file takes the number of a directory whose events still wait."""
    for _ in range(10):
        begin("mkdir dir; touch old; sync -f .")
        watch, number = Watch(far, [".", "dir"]), (far / "dir").stat().st_ino
        # The events pile up, so that the echo stops amid a batch.
        with stopped_echo():
            for link in range(1000):
                os.link(near / "old", near / f"dir/{link}")
        watch.expect("CREATE dir/200")
        with stopped_echo():
            sh("rm -r dir")
            name = reuse(number)
            if not name:
                continue
            file = open(far / name)

        with file:
            watch.expect(f"CLOSE_WRITE ./{name}")
            assert file.read() == "text\n"
        return
    raise AssertionError("no file has reused a number")


def write_before_reuse():
    """A new directory gets no events of the removed one whose number it has."""
    for _ in range(10):
        begin(f"{MKDIR_NEARBY} dir; sync -f .")
        number = (near / "dir").stat().st_ino
        with behind():
            sh("echo text >dir/file; sleep 1; rm -r dir")
            name = reuse(number, MKDIR_NEARBY)
            if not name:
                continue
            watch = Watch(far, [name])

        settle()
        assert not any("file" in event for event in watch.read()), watch.events
        return
    raise AssertionError("no directory has reused a number")


def fast_clock():
    """A directory from a node whose clock is ahead does not pass for the successor of another."""
    begin()
    dev("stop", 3)
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    ahead = dict(os.environ, LD_PRELOAD=library, FAKETIME="+50", FAKETIME_DONT_FAKE_MONOTONIC="1")
    subprocess.run([pulsar, "dev", "--dir", cluster, "start", "3"], env=ahead, check=True)
    before = time.time()
    (cluster / "n3" / near.name / "dir").mkdir()
    assert (near / "dir").stat().st_mtime > before + 49, "the third node's clock is not ahead"

    settle()
    watch = Watch(far, ["dir"])
    with behind():
        sh("echo text >dir/part; sleep 1; mv dir/part dir/whole")
    settle()
    assert {"MODIFY dir/part", "CLOSE_WRITE dir/part"} <= set(watch.read()), watch.events


def unseen_write():
    """No sweep finds a write to an old file, so `status` must tell of the gap."""
    begin("touch old; sync -f .; sleep 3")
    watch, earlier_gaps = Watch(far), gaps()
    dev("pause", 2)
    sh("sleep 5; echo text >old; sync old")
    dev("crash", 1)
    dev("start", 1)
    dev("resume", 2)
    end = time.monotonic() + 90
    while gaps() == earlier_gaps and "MODIFY ./old" not in watch.read():
        assert time.monotonic() < end, "TIME LIMIT: neither an event nor a gap"
        time.sleep(0.5)


def writer_crashes():
    """The watcher on the crashed node has had false events too."""
    begin("touch old")
    here, there = Watch(near), Watch(far)
    with unwritten():
        sh("setsid -w sh -c 'rm old; echo text >lost'")
        there.expect("DELETE ./old", "CLOSE_WRITE ./lost")
        dev("crash", 1)
    there.expect("CREATE ./old", "DELETE ./lost")
    there.add_up_to(far, ["old"])
    dev("start", 1)
    here.expect("MODIFY,ISDIR ./")


def busy_repair():
    """The corrections come, although the third node's log keeps the watchers behind."""
    begin(": >log")
    watches = [Watch(top, [".", "log"]) for top in (near, far)]
    appends = "while :; do echo line >>log; done"
    with subprocess.Popen(["sh", "-c", appends], cwd=cluster / "n3" / near.name) as writer:
        try:
            for watch in watches:
                watch.expect("CLOSE_WRITE ./log")
            writer_crashes()
        finally:
            writer.kill()


def writer_returns():
    """The repair costs an absent writer nothing, and reports no loss that has not happened."""
    begin()
    watch = Watch(far)
    with unwritten():
        sh("echo text >kept")
        watch.expect("CLOSE_WRITE ./kept")
        dev("pause", 1)
        # This returns when the others have declared the writer dead.
        assert not (far / "kept").exists()
        time.sleep(3)
        dev("resume", 1)
    watch.expect("MODIFY,ISDIR ./")
    assert (far / "kept").read_text() == "text\n"
    assert "DELETE ./kept" not in watch.read(), watch.events


def writer_restarts():
    """The watcher is behind when the restart begins, and no sweep could name the removed file."""
    begin("touch first second")
    watch = Watch(far)
    with ThreadPoolExecutor() as threads, stopped_echo():
        sh("mkdir stalls; sleep 0.2; rm first; sleep 0.2; rm second")
        restart = threads.submit(dev, "on", 1, "restart")
        time.sleep(1)
    restart.result()
    watch.expect("DELETE ./second")


def uploads():
    """A restart of the writer's daemon is a gap, but its programs keep their files open."""
    begin()
    watch = Watch(far)
    with open(near / "upload", "wb", buffering=0) as upload:
        upload.write(b"half")
        watch.expect("MODIFY ./upload")
        with ThreadPoolExecutor() as threads:
            restart = threads.submit(dev, "on", 1, "restart")
            # The sweep looks only at the last changes.
            while not restart.done():
                os.utime(upload.fileno())
                os.utime(near)
                time.sleep(0.2)
        restart.result()
        watch.expect("MODIFY,ISDIR ./")
        settle()
        assert "CLOSE_WRITE ./upload" not in watch.read(), watch.events
    watch.expect("CLOSE_WRITE ./upload")


def planned_restart():
    """The watcher has had all changes, so `status` notes no gap."""
    begin()
    watch, earlier_gaps = Watch(far), gaps()
    with ThreadPoolExecutor() as threads:
        restart = threads.submit(dev, "on", 1, "restart")
        while not restart.done():
            os.utime(near)
            time.sleep(0.2)
    restart.result()
    watch.expect("MODIFY,ISDIR ./")
    assert gaps() == earlier_gaps


def deliver_during(*commands):
    """Writes files while the third node runs commands."""
    with ThreadPoolExecutor() as threads:
        work = threads.submit(lambda: [dev(*command) for command in commands])
        for number in itertools.takewhile(lambda _: not work.done(), itertools.count()):
            (near / str(number)).write_text("text")
            time.sleep(0.2)
    work.result()


def idle_restart():
    """The third node has changed nothing, so its restart raises no event."""
    begin()
    here, there = Watch(near), Watch(far)
    deliver_during(("on", 3, "restart"))
    # A sweep would begin two seconds after the node's first answer.
    time.sleep(4)
    settle()
    assert sorted(there.read()) == sorted(here.read()), there.events


def idle_crash():
    """Nobody knows what the third node has changed last. But the sweep leaves no file with a write and no close."""
    begin()
    watch = Watch(far)
    deliver_during(("crash", 3), ("start", 3))
    watch.expect("MODIFY,ISDIR ./")
    time.sleep(2)
    settle()
    last = {name: kind for kind, name in map(str.split, watch.read()) if name != "./"}
    assert set(last.values()) == {"CLOSE_WRITE"}, last


def short_absence():
    """The record of the write ends with the writer's daemon. The note outlives the watcher's."""
    begin("touch old; sync -f .; sleep 3")
    watch = Watch(far)
    dev("stop", 2)
    sh("echo text >old")
    dev("on", 1, "restart")
    dev("start", 2)
    watch.wait(lambda _: gaps() > 0, "a gap")
    settle()
    dev("on", 2, "restart")
    settle()
    assert gaps("last_gap_at")


def killed_echo():
    """No sweep could name the removed file."""
    begin("touch old")
    watch = Watch(far)
    os.kill(echo(), signal.SIGKILL)
    sh("rm old")
    watch.expect("DELETE ./old")


def watcher_crashes():
    """A real `unlink` in place of an echo would remove a file that the writer has made again."""
    begin("touch 0 1 2 3 4")
    watch = Watch(far)
    for _ in range(int(os.environ.get("PULSAR_ECHO_KILLS", 2))):
        with ThreadPoolExecutor() as threads:
            watch.read().clear()
            crash = threads.submit(lambda: (watch.expect("DELETE ./4"), dev("crash", 2), dev("start", 2)))
            while not crash.done():
                for path in (near / name for name in "01234"):
                    path.unlink()
                    path.write_text(path.name)
                    time.sleep(0.05)
        crash.result()
        settle()
    assert {path.name: path.read_text() for path in far.iterdir()} == dict(zip("01234", "01234"))


def read_only():
    begin()
    mount = cluster / "n2"
    sh(f"umount '{mount}'")
    dev("on", 2, "mount", "dev", mount, "-o", "ro")
    expect_new_file(near, far)
    assert not os.access(far, os.W_OK)
    dev("on", 2, "mount", "dev", mount, "-o", "remount,rw")
    (far / "new").unlink()


def many_watches():
    """The watcher reads nothing until the writer has finished."""
    begin("seq 2000 | xargs mkdir")
    names = os.listdir(near)
    watch = Watch(far, names, NAMES)
    for name in names:
        os.mknod(near / name / "file")
    settle()
    assert watch.read() == [f"CREATE {name}/file" for name in names]


pulsar, cluster = map(Path.absolute, map(Path, sys.argv[1:3]))
dev("on", 1, "fs", "set", "dev", "events=on")
(cluster / "n1/marks").mkdir(exist_ok=True)
for check in sys.argv[3:]:
    globals()[check]()
