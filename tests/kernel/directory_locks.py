#!/usr/bin/env python3
"""Tries `flock` on directories from several nodes: `directory_locks.py PULSAR [CHECK]…`, as root in an empty directory."""
import os
import resource
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN, flock

sys.dont_write_bytecode = True
from nodes import CLUSTER, KERNEL, dev, main, mount, on, soon

threads = ThreadPoolExecutor(8)


@contextmanager
def opened(node, name, how=None):
    descriptor = os.open(f"{mount(node)}/{name}", os.O_RDONLY)
    try:
        if how:
            flock(descriptor, how)
        yield descriptor
    finally:
        os.close(descriptor)


def takes(descriptor, how):
    try:
        flock(descriptor, how | LOCK_NB)
        return True
    except BlockingIOError:
        return False


def grants(node, name):
    """Whether a new descriptor gets a shared lock at once, and whether another gets an exclusive one."""
    found = []
    for how in LOCK_SH, LOCK_EX:
        with opened(node, name) as descriptor:
            found.append(takes(descriptor, how))
    return found


def lock_lines(descriptor):
    """The words of the lines that the kernel's own table has for a directory."""
    found = os.fstat(descriptor)
    inode = f"{os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}:{found.st_ino}"
    return [words for words in map(str.split, open("/proc/locks")) if inode in words]


@contextmanager
def program(node, name, lock=""):
    """A shell in a session of its own, which has the directory open. It runs each line of its input, and prints the exit code."""
    script = f'exec 9<"$0"; {lock}\necho 0; while read -r line; do (eval "$line") 2>/dev/null; echo $?; done'
    pipes = dict(stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
    with subprocess.Popen(["sh", "-c", script, f"{mount(node)}/{name}"], start_new_session=True, **pipes) as shell:

        def succeeds(line):
            print(line, file=shell.stdin)
            return shell.stdout.readline() == "0\n"

        assert shell.stdout.readline() == "0\n"
        yield succeeds


def modes(name):
    for directory in name, "":
        with opened(1, directory) as first:
            assert grants(2, directory) == [True, True]
        with opened(1, directory, LOCK_SH):
            assert grants(2, directory) == grants(3, directory) == [True, False]
        with opened(1, directory, LOCK_EX) as first:
            assert grants(2, directory) == [False, False]
            flock(first, LOCK_UN)
            assert grants(2, directory) == [True, True]


def counter(name):
    """Two nodes open the directory for each addition, and the third keeps its descriptor."""
    def add(node):
        path = f"{mount(node)}/{name}/count"
        count = int(open(path).read())
        time.sleep(0.002)
        with open(path, "w") as file:
            file.write(str(count + 1))

    def reopening(node):
        for _ in range(40):
            with opened(node, name, LOCK_EX):
                add(node)

    def keeping(node):
        with opened(node, name) as descriptor:
            for _ in range(40):
                flock(descriptor, LOCK_EX)
                add(node)
                flock(descriptor, LOCK_UN)

    with open(f"{mount(1)}/{name}/count", "w") as file:
        file.write("0")
    for job in [threads.submit(reopening, 1), threads.submit(reopening, 2), threads.submit(reopening, 2), threads.submit(keeping, 3)]:
        job.result(200)
    assert open(f"{mount(1)}/{name}/count").read() == "160"


def waiters(name):
    """An unlock sends no request. A shared lock becomes exclusive once the other one has gone."""
    with opened(1, name, LOCK_EX) as first, opened(2, name) as second:
        waiter = threads.submit(flock, second, LOCK_SH)
        signalled = subprocess.Popen(["flock", f"{mount(3)}/{name}", "true"])
        time.sleep(0.5)
        assert not waiter.done() and signalled.poll() is None
        signalled.terminate()
        assert signalled.wait(60) == -signal.SIGTERM

        flock(first, LOCK_SH)
        waiter.result(60)
        waiter = threads.submit(flock, second, LOCK_EX)
        time.sleep(0.5)
        assert not waiter.done()
        flock(first, LOCK_UN)
        waiter.result(60)
        assert not takes(first, LOCK_SH)


def listings(name):
    """`tar` opens a directory as a locker would."""
    with opened(1, name, LOCK_EX):
        open(f"{mount(1)}/{name}/file", "w").close()
        assert os.listdir(f"{mount(2)}/{name}") == ["file"]
        assert subprocess.check_output(["tar", "-C", mount(2), "-cf", "-", name], timeout=60)
        with opened(3, name) as descriptor:
            os.fsync(descriptor)
    soon(lambda: "directory" not in on(1, "locks").replace(name, ""))


def outlive(name, interrupt):
    """Both the holder's daemon and the waiter's go through an interruption."""
    with opened(1, name, LOCK_EX) as first, opened(2, name) as second:
        waiter = threads.submit(flock, second, LOCK_EX)
        interrupt(2)
        time.sleep(1)
        assert not waiter.done() and grants(3, name) == [False, False]
        flock(first, LOCK_UN)
        waiter.result(60)
    with opened(1, name, LOCK_EX):
        interrupt(1)
        assert grants(2, name) == [False, False]
    assert grants(2, name) == grants(1, name) == [True, True]
    assert on(1, "losses").strip() == "no losses"


def restarts(name):
    outlive(name, lambda node: on(node, "restart"))
    with opened(1, name, LOCK_EX), opened(2, name) as second:
        waiter = threads.submit(flock, second, LOCK_EX)
        on(1, "restart")
        time.sleep(1)
        assert not waiter.done()


def crashes(name):
    def crash(node):
        dev("crash", node)
        dev("start", node)

    outlive(name, crash)


def idle_opener(name):
    """A node that merely has the directory open takes no lock from a crashed one."""
    with opened(2, name), opened(1, name, LOCK_EX):
        time.sleep(2)
        dev("crash", 1)
        time.sleep(3)
        dev("start", 1)
        assert grants(3, name) == [False, False]
        assert on(1, "losses").strip() == "no losses"


def overtaken(name):
    """Another node locks two directories while n1 is frozen. Only the program with a lock is blocked."""
    for directory in "locked", "open":
        os.mkdir(f"{mount(1)}/{name}/{directory}")
    on(1, "sync")
    with program(1, f"{name}/locked", "flock 9") as locker, program(1, f"{name}/open") as bystander:
        dev("pause", 1)
        with opened(2, f"{name}/locked", LOCK_EX), opened(2, f"{name}/open", LOCK_EX):
            dev("resume", 1)
            assert not locker(f"mkdir {mount(1)}/{name}/late")
            assert bystander(f"mkdir {mount(1)}/{name}/innocent")
            soon(lambda: not bystander("flock -n 9"))
            assert f"{name}/locked" in on(1, "events") and f"{name}/open" not in on(1, "events")
        assert bystander("flock -w 60 9")
    soon(lambda: grants(3, f"{name}/locked") == [True, True])


def stops(name):
    """The programs close the directory while their node is stopped."""
    with opened(1, name, LOCK_EX), opened(2, name):
        dev("stop", 1, 2)
    dev("start", 1, 2)
    for node in 3, 2, 1:
        soon(lambda: grants(node, name) == [True, True])


def stopped_waiter(name):
    """The kernel would give a waiter the lock as soon as the proxy ends."""
    with opened(2, name, LOCK_EX) as first, opened(1, name) as second:
        waiter = threads.submit(flock, second, LOCK_EX)
        soon(lambda: any("->" in line for line in lock_lines(second)))
        dev("stop", 1)
        time.sleep(2)
        was_done = waiter.done()
        dev("start", 1)
        assert not was_done and not waiter.done()
        flock(first, LOCK_UN)
        waiter.result(60)


def late_locker(name):
    """A program that has the directory open tries to lock it only while its node is stopped."""
    with opened(2, name, LOCK_EX), opened(1, name) as late:
        dev("stop", 1)
        time.sleep(2)
        has_taken = takes(late, LOCK_SH)
        dev("start", 1)
        assert not has_taken and not takes(late, LOCK_SH)


def late_locker_with_right(name):
    """The stopped node had the right, so its kernel grants the lock. The program must then change nothing."""
    with program(1, name) as late:
        dev("stop", 1)
        with opened(2, name, LOCK_EX):
            assert late("flock -n 9")
            dev("start", 1)
            assert not late(f"mkdir {mount(1)}/{name}/late")


def killed_helper(name):
    """The proxies end with their process. A waiter then gets the lock, but must change nothing."""
    with opened(2, name, LOCK_EX), program(1, name) as waiter, opened(1, name) as second:
        has_locked = threads.submit(waiter, "flock 9")
        soon(lambda: any("->" in line for line in lock_lines(second)))
        os.kill(int(lock_lines(second)[0][4]), signal.SIGKILL)
        assert has_locked.result(60)
        soon(lambda: name in on(1, "events"))
        assert not waiter(f"mkdir {mount(1)}/{name}/late")


def ended_mount(name):
    """The descriptor keeper dies with its daemon, so the connection ends. The programs reach the next mount by its path."""
    for directory in "locked", "open":
        os.mkdir(f"{mount(1)}/{name}/{directory}")
    on(1, "sync")
    with (
        program(1, f"{name}/locked", "flock 9") as locker,
        program(1, ".", "flock 9") as locker_of_root,
        program(1, f"{name}/open") as bystander,
    ):
        for socket in os.listdir(f"{CLUSTER}/state/n1/control.holders"):
            os.kill(int(socket.split("-")[0]), signal.SIGKILL)
        dev("crash", 1)
        dev("start", 1)
        assert not locker(f"mkdir {mount(1)}/{name}/late") and not locker_of_root(f"mkdir {mount(1)}/{name}/late")
        assert bystander(f"mkdir {mount(1)}/{name}/innocent")


def shortage(name):
    """The process with the proxies runs out of descriptors for a while."""
    os.mkdir(f"{mount(1)}/{name}/second")
    with opened(2, name, LOCK_EX), opened(2, f"{name}/second", LOCK_EX), opened(1, name) as first:
        helper = int(lock_lines(first)[0][4])
        limits = resource.prlimit(helper, resource.RLIMIT_NOFILE)
        resource.prlimit(helper, resource.RLIMIT_NOFILE, (0, limits[1]))
        answer = threads.submit(grants, 1, f"{name}/second")
        time.sleep(1)
        resource.prlimit(helper, resource.RLIMIT_NOFILE, limits)
        assert answer.result(30) == [False, False]


# Open files survive a crash only from Linux 6.9 on.
main([modes, counter, waiters, listings, restarts, *([crashes, idle_opener] if KERNEL >= (6, 9) else []), stops, stopped_waiter, late_locker, shortage,
      overtaken, late_locker_with_right, ended_mount, killed_helper])
