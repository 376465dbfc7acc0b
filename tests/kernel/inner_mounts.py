#!/usr/bin/env python3
"""Moves directories with mounts inside, past the kernel that has these mounts. Needs root.

usage: inner_mounts.py HERE THERE [CHECK]...

HERE and THERE are mounts of one file system. The mounts inside are made in HERE, and the
directories move in THERE. All checks pass if both are the same local directory.
"""
import contextlib, ctypes, errno, os, random, subprocess, sys, tempfile, threading, time

libc = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNS, MS_RDONLY, MS_REMOUNT, MS_BIND, MS_REC, MS_SLAVE = 0x20000, 1, 32, 4096, 16384, 1 << 19
AT_FDCWD, RENAME_EXCHANGE, MNT_DETACH = -100, 2, 2
# The kernel's names have expired after this many seconds.
EXPIRY = 1.4


def call(result):
    if result != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def mount(source, target, kind=None, flags=0):
    call(libc.mount(source.encode(), target.encode(), kind and kind.encode(), flags, None))


def exchange(first, second):
    call(libc.renameat2(AT_FDCWD, first.encode(), AT_FDCWD, second.encode(), RENAME_EXCHANGE))


def sh(directory, line):
    subprocess.run(["sh", "-ec", line], cwd=directory, check=True)


def add_volume(directory):
    mount("none", directory, "tmpfs")
    open(f"{directory}/mark", "w").close()


@contextlib.contextmanager
def container(site):
    """Binds a directory in a namespace, with a volume and a read-only cover inside."""
    app = tempfile.mkdtemp()
    for name in ["uploads", "config"]:
        os.makedirs(f"{site}/{name}", exist_ok=True)
    ready, has_mounted = os.pipe()
    end, must_end = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            call(libc.unshare(CLONE_NEWNS))
            mount("none", "/", None, MS_REC | MS_SLAVE)
            mount(site, app, None, MS_BIND)
            add_volume(f"{app}/uploads")
            mount(f"{app}/config", f"{app}/config", None, MS_BIND)
            mount("none", f"{app}/config", None, MS_BIND | MS_REMOUNT | MS_RDONLY)
            os.close(must_end)
            os.write(has_mounted, b".")
            os.read(end, 1)
        finally:
            os._exit(0)

    def check():
        inside = f"/proc/{pid}/root{app}"
        assert os.path.exists(f"{inside}/uploads/mark"), "the volume has vanished"
        assert os.statvfs(f"{inside}/config").f_flag & os.ST_RDONLY, "the cover has vanished"

    os.close(has_mounted)
    try:
        assert os.read(ready, 1), "no container"
        yield check
    finally:
        os.write(must_end, b".")
        os.waitpid(pid, 0)
        for descriptor in [ready, end, must_end]:
            os.close(descriptor)
        os.rmdir(app)


def listing(top):
    """The inode behind each path."""
    paths = [f"{at}/{name}" for at, names, files in os.walk(top) for name in names + files]
    return {os.path.relpath(path, top): os.stat(path).st_ino for path in paths}


# What moves there, and what a program does first here.
MOVES = [
    ("mv up/site up/old; mkdir up/site", "ls up/site"),
    ("mv up/site up/old", "[ ! -e up/site ]"),
    ("mv up/site up/old; touch up/site", "[ -f up/site ]"),
    ("mv up/site aside", "[ ! -e up/site ]"),
    ("mv up/site aside", "[ -d aside/site ]; [ ! -e up/site ]"),
    ("mv up/site aside; mkdir up/site", "ls -l up >/dev/null"),
    # These calls hold the parent's lock during their look-ups.
    ("mv up/site up/old", "mkdir up/site"),
    ("mv up/site aside", ": >up/site"),
    ("mv up/site aside", "mv -T next up/site"),
    ("mv up/site up/old; mkdir up/site", "rmdir up/site"),
    ("mv up/site up/old", "mv up/old aside/again"),
    ("mv up higher", "[ ! -e up ]"),
    ("mv up/site aside; rmdir up", "[ ! -e up ]"),
    ("mv up/site aside; rmdir up; mv aside/site up", "[ -d up/uploads ]"),
    ("mv up/site site; mv up site", "[ -d site/up ]; [ ! -e up ]"),
    ("mv up/site aside; mv aside next; mv next up/site", "[ -d up/site/aside/site ]"),
]


def moves(here, there):
    """Each move, while the kernel trusts the old name, and after that has expired."""
    for pause in [0, EXPIRY]:
        with contextlib.ExitStack() as stack:
            prepared = []

            def prepare(number):
                os.makedirs(f"{here}/{pause}-{number}/aside")
                os.makedirs(f"{here}/{pause}-{number}/next")
                return stack.enter_context(container(f"{here}/{pause}-{number}/up/site"))

            if pause:
                prepared = [prepare(number) for number in range(len(MOVES))]
                time.sleep(pause)
            for number, (move, first) in enumerate(MOVES):
                check = prepared[number] if pause else prepare(number)
                near, far = f"{here}/{pause}-{number}", f"{there}/{pause}-{number}"
                print(f"  '{move}', then '{first}'", flush=True)
                sh(far, move)
                sh(near, first)
                assert listing(near) == listing(far)
                check()


def there_and_back(here, there):
    """A mount of this namespace, below a directory that leaves and returns."""
    os.makedirs(f"{here}/up/site/uploads")
    add_volume(f"{here}/up/site/uploads")
    for old, new in [("up", "away"), ("away", "up")]:
        os.rename(f"{there}/{old}", f"{there}/{new}")
        assert not os.path.exists(f"{here}/{old}")
        assert f"{here}/{new}/site/uploads " in open("/proc/self/mountinfo").read()
        assert os.path.exists(f"{here}/{new}/site/uploads/mark")
    call(libc.umount2(f"{here}/up/site/uploads".encode(), MNT_DETACH))


def exchanges(here, there):
    for number, (blue, green) in enumerate([("blue", "green"), ("a/site", "b/site")]):
        near = [f"{here}/{number}/{name}" for name in [blue, green]]
        far = [f"{there}/{number}/{name}" for name in [blue, green]]
        with container(near[0]) as first, container(near[1]) as second:
            for side in [0, 1, 1]:
                exchange(*far)
                for at in [side, 1 - side]:
                    assert os.stat(near[at]).st_ino == os.stat(far[at]).st_ino
                first(), second()


def open_listing(here, there):
    """A listing through an old descriptor follows no path."""
    with container(f"{here}/site") as check:
        directory = os.open(here, os.O_RDONLY)
        sh(there, "mv site old; mkdir site")
        # The kernel wants attributes only for the first part, and gets those that the daemon has.
        for _ in range(3):
            os.lseek(directory, 0, os.SEEK_SET)
            part, entries = ctypes.create_string_buffer(4096), b""
            while (length := libc.getdents64(directory, part, len(part))) > 0:
                entries += part.raw[:length]
            assert b"site\0" in entries and b"old\0" in entries
        os.close(directory)
        check()


def crowds(here, there):
    """The moved directory is one of many that the other node has used."""
    with container(f"{here}/site") as check:
        sh(here, "seq 300 | xargs mkdir")
        sh(there, "touch site $(seq 300); touch file")
        assert os.path.exists(f"{here}/file")
        sh(there, "mkdir all; mv site $(seq 300) all")
        sh(here, "mkdir site 7")
        check()


@contextlib.contextmanager
def beside(directory, calls):
    """Repeats each call with its name, in a thread of its own."""
    is_over, failures = threading.Event(), []

    def repeat(function, name):
        while not is_over.is_set():
            try:
                function(f"{directory}/{name}")
            except OSError as error:
                if error.errno not in [errno.ENOENT, errno.ENOTEMPTY, errno.EBUSY]:
                    failures.append(error)

    threads = [threading.Thread(target=repeat, args=call) for call in calls]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
    assert not failures, failures[:3]


def racing_look_ups(here, there):
    """Threads ask for both names all the time, with and without the parent's lock."""
    calls = [(os.stat, "site"), (os.stat, "old"), (os.stat, "other"), (os.rmdir, "site"), (os.listdir, ".")]
    with container(f"{here}/site") as first, container(f"{here}/other") as second:
        inode = os.stat(f"{here}/site").st_ino
        with beside(here, calls):
            for _ in range(3):
                os.rename(f"{there}/site", f"{there}/old")
                assert not os.path.exists(f"{here}/site")
                os.rename(f"{there}/old", f"{there}/site")
                assert os.stat(f"{here}/site").st_ino == inode
                for name in ["other", "site"]:
                    exchange(f"{there}/site", f"{there}/other")
                    assert os.stat(f"{here}/{name}").st_ino == inode
                first(), second()
            for _ in range(100):
                exchange(f"{there}/site", f"{there}/other")
                time.sleep(0.01)
        assert os.stat(f"{here}/site").st_ino == inode
        first(), second()


def quick_exchanges(here, there):
    """A directory comes back to its name while its entry follows, and leaves again at once."""
    calls = [(os.stat, "site"), (os.stat, "other"), (os.rmdir, "site"), (os.listdir, ".")]
    with container(f"{here}/site") as first, container(f"{here}/other") as second, beside(here, calls):
        end = time.time() + 20
        while time.time() < end:
            exchange(f"{there}/site", f"{there}/other")
            time.sleep(random.random() * 0.002)
        os.stat(f"{here}/site")
        first(), second()


def own_renames(here, there):
    """This kernel renames while programs ask. The other node keeps the names from being cached."""
    asking = [sys.executable, "-c", f"import os\nwhile True: os.path.exists('{here}/site')"]
    with container(f"{here}/site") as check:
        programs = [subprocess.Popen(asking) for _ in range(3)]
        try:
            end = time.time() + 3
            while time.time() < end:
                os.utime(there)
                for _ in range(50):
                    os.rename(f"{here}/site", f"{here}/old")
                    assert not os.path.exists(f"{here}/site")
                    os.rename(f"{here}/old", f"{here}/site")
                check()
        finally:
            for program in programs:
                program.kill(), program.wait()


CHECKS = [moves, there_and_back, exchanges, open_listing, crowds, racing_look_ups, quick_exchanges, own_renames]

if __name__ == "__main__":
    mounts = [os.path.realpath(path) for path in sys.argv[1:3]]
    # No mount of a failed check stays behind.
    call(libc.unshare(CLONE_NEWNS))
    mount("none", "/", None, MS_REC | MS_SLAVE)
    for check in [globals()[name] for name in sys.argv[3:]] or CHECKS:
        print(check.__name__, flush=True)
        name = os.path.basename(tempfile.mkdtemp(dir=mounts[0]))
        check(*[f"{path}/{name}" for path in mounts])
