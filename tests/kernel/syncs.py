#!/usr/bin/env python3
"""Tries `sync` and `syncfs` on mounts that get no SYNCFS: `syncs.py PULSAR [CHECK]…`, as root in an empty directory.

From Linux 6.18 on, the script needs a mount namespace of its own. The daemons must have debug assertions, so that they can hold their
write-behind. The checks that concern the whole machine run only in an emulated one.
"""
import ctypes
import errno
import mmap
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

sys.dont_write_bytecode = True
from nodes import CLUSTER, IS_EMULATED, KERNEL, daemon, dev, log, main, mount, on, soon

libc = ctypes.CDLL(None, use_errno=True)
threads = ThreadPoolExecutor(8)


def syncfs(descriptor):
    return libc.syncfs(descriptor) and ctypes.get_errno()


@contextmanager
def opened(path, flags=os.O_RDONLY):
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        libc.close(descriptor)


@contextmanager
def held():
    """Only a flush writes the changes of n1 meanwhile."""
    switch = f"{CLUSTER}/state/n1/control.hold"
    open(switch, "w").close()
    try:
        yield
    finally:
        os.remove(switch)


def write(path, text="precious"):
    with open(f"{mount(1)}/{path}", "w") as file:
        file.write(text)


def survive(expected):
    """Checks the contents of files, by path, after n1 has died. `None` stands for no file."""
    dev("kill", 1)
    found = {path: open(f"{mount(2)}/{path}").read() if os.path.exists(f"{mount(2)}/{path}") else None for path in expected}
    assert found == expected, found
    assert "each change waits for the disks" not in log(1)
    dev("start", 1)


def superblocks():
    return set(os.listdir("/sys/fs/fuse/connections"))


def changes(name):
    """A second call finds a tripwire too."""
    with held(), opened(mount(1)) as top:
        write(f"{name}/draft")
        assert syncfs(top) == 0
        os.rename(f"{mount(1)}/{name}/draft", f"{mount(1)}/{name}/file")
        assert syncfs(top) == 0
        survive({f"{name}/file": "precious", f"{name}/draft": None})


def stores(name):
    """The second store sends no request, and follows a time without changes."""
    write(f"{name}/file", "00")
    with held(), opened(f"{mount(1)}/{name}/file", os.O_RDWR) as file:
        pages = mmap.mmap(file, 0)
        pages[0:1] = b"1"
        assert syncfs(file) == 0
        time.sleep(3)
        pages[1:2] = b"2"
        assert syncfs(file) == 0
        survive({f"{name}/file": "12"})
        pages.close()


def cached_pages(name):
    """As LMDB does, a program writes through its descriptor, and reads through a mapping. The periodic write-back trips the wire too."""
    count = 256
    write(f"{name}/file", "0" * count * mmap.PAGESIZE)
    with opened(f"{mount(1)}/{name}/file", os.O_RDWR) as file, mmap.mmap(file, 0) as pages:
        assert pages[::mmap.PAGESIZE] == b"0" * count
        # The kernel's attributes expire meanwhile.
        time.sleep(1.5)
        os.pwrite(file, b"1", 0)
        assert syncfs(file) == 0

        flags = ctypes.create_string_buffer(count)
        start = ctypes.addressof(ctypes.c_char.from_buffer(pages))
        assert libc.mincore(ctypes.c_void_p(start), ctypes.c_size_t(len(pages)), flags) == 0
        assert sum(flag & 1 for flag in flags.raw) >= count // 2
        assert pages[0:1] == b"1"


def crowd(name):
    """Calls overlap with each other, and with the setups of tripwires. The daemon dies amid them."""
    confirmed = []
    is_alive = True

    def work(worker):
        with opened(mount(1)) as top:
            for number in range(10_000):
                path = f"{name}/{worker}-{number}"
                write(path)
                assert syncfs(top) == 0 or not is_alive
                if not is_alive:
                    return
                confirmed.append(path)

    with held():
        workers = [threads.submit(work, worker) for worker in range(4)]
        soon(lambda: len(confirmed) >= 100 or any(worker.done() for worker in workers))
        assert not any(worker.done() and worker.result() for worker in workers)
        is_alive = False
        survive(dict.fromkeys(list(confirmed), "precious"))
    for worker in workers:
        worker.exception()
    forget_error()


def forget_error():
    with opened(mount(1)) as top:
        syncfs(top)


def crash(name):
    """The call comes while no daemon runs, and its change is lost. The next program gets no error."""
    with held(), opened(mount(1)) as top:
        write(f"{name}/file")
        dev("crash", 1)
        call = threads.submit(syncfs, top)
        time.sleep(1)
        dev("start", 1)
        assert call.result(120) == (errno.EIO if KERNEL >= (6, 9) else errno.ENOTCONN)
    on(1, "losses", "ack", "--yes")
    # The next daemon reports the same loss, unless the call has waited for it.
    if KERNEL < (6, 9):
        forget_error()
    with opened(mount(1)) as top:
        assert syncfs(top) == 0


def restart(name):
    """A store from before the restart needs no request either."""
    write(f"{name}/file", "00")
    with opened(f"{mount(1)}/{name}/file", os.O_RDWR) as file:
        pages = mmap.mmap(file, 0)
        pages[0:1] = b"1"
        on(1, "restart")
        with held():
            pages[1:2] = b"2"
            write(f"{name}/other")
            assert syncfs(file) == 0
            survive({f"{name}/file": "12", f"{name}/other": "precious"})
        pages.close()


def stop(name):
    """A clean stop leaves no error behind."""
    write(f"{name}/file")
    dev("stop", 1)
    dev("start", 1)
    with opened(mount(1)) as top:
        assert syncfs(top) == 0


def unmount(name):
    """A tripwire keeps neither a remount nor the end of the superblock waiting."""
    write(f"{name}/file")
    on(1, "mount", "dev", mount(1), "-o", "remount,ro")
    on(1, "mount", "dev", mount(1), "-o", "remount,rw")

    write(f"{name}/other")
    connection = str(os.minor(os.stat(mount(1)).st_dev))
    if not os.path.ismount("/sys/fs/fuse/connections"):
        subprocess.check_call(["mount", "-t", "fusectl", "none", "/sys/fs/fuse/connections"])
    assert connection in superblocks()
    subprocess.check_call(["umount", mount(1)])
    soon(lambda: connection not in superblocks(), 30)
    on(1, "mount", "dev", mount(1))


def frozen_daemon(name):
    with held(), opened(mount(1)) as top:
        write(f"{name}/file")
        os.kill(daemon(1), signal.SIGSTOP)
        call = threads.submit(syncfs, top)
        time.sleep(0.3)
        was_done = call.done()
        os.kill(daemon(1), signal.SIGCONT)
        assert not was_done and call.result(120) == 0


def lost_quorum(name):
    """The call gives up, and the change arrives later."""
    with held(), opened(mount(1)) as top:
        write(f"{name}/file")
        dev("pause", 2, 3)
        assert threads.submit(syncfs, top).result(110) == errno.EIO
        assert threads.submit(syncfs, top).result(30) == errno.EIO
        assert "a sync has returned although changes are not on the disks" in log(1)
        dev("resume", 2, 3)
        soon(lambda: syncfs(top) == 0)
        survive({f"{name}/file": "precious"})


def stop_without_quorum(name):
    with held(), opened(mount(1)) as top:
        write(f"{name}/file")
        dev("pause", 2, 3)
        call = threads.submit(syncfs, top)
        os.kill(daemon(1), signal.SIGTERM)
        assert call.result(50) == errno.EIO
    pid = daemon(1) if os.path.exists(f"{CLUSTER}/state/n1/data/pulsard.pid") else 0
    soon(lambda: not os.path.exists(f"/proc/{pid}/fd/0"))
    dev("resume", 2, 3)
    dev("start", 1)
    on(1, "losses", "ack", "--yes")
    forget_error()


def plain_sync(name):
    with held():
        write(f"{name}/file")
        os.sync()
        survive({f"{name}/file": "precious"})


def whole_machine(name):
    """Compaction and the freezer meet a tripwire that a busy writer keeps set."""
    is_over = threading.Event()

    def keep_writing():
        while not is_over.wait(0.05):
            write(f"{name}/file")

    def put(path, text):
        with open(path, "w") as file:
            file.write(text)

    put("/proc/sys/kernel/hung_task_timeout_secs", "20")
    writer = threads.submit(keep_writing)
    for _ in range(3):
        time.sleep(1)
        put("/proc/sys/vm/compact_memory", "1")
        put("/proc/sys/vm/drop_caches", "3")
    time.sleep(45)
    is_over.set()
    writer.result()
    put("/proc/sys/kernel/hung_task_timeout_secs", "120")

    # A mapping keeps a tripwire set through the `sync` that precedes the freezer.
    with opened(f"{mount(1)}/{name}/file", os.O_RDWR) as file, mmap.mmap(file, 0) as pages:
        pages[0:1] = b"P"
        put("/sys/power/pm_test", "freezer")
        put("/sys/module/suspend/parameters/pm_test_delay", "1")
        put("/sys/power/state", "freeze")


def quiet_kernel(_):
    complaints = ["WARNING:", "blocked for more than", "Freezing of tasks failed"]
    lines = subprocess.check_output(["dmesg"], text=True).splitlines()
    assert not [line for line in lines if any(complaint in line for complaint in complaints)]


# From Linux 7.0 on, `sync` waits for no flusher of FUSE.
OF_THE_MACHINE = [plain_sync, whole_machine, quiet_kernel] if IS_EMULATED and KERNEL < (7, 0) else []
main([changes, stores, cached_pages, restart, stop, unmount, frozen_daemon, crowd, crash, lost_quorum, stop_without_quorum, *OF_THE_MACHINE])
