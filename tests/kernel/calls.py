#!/usr/bin/env python3
"""Makes the file calls whose results depend on the kernel: `calls.py DIR DIR CHECK…`, as root.

The directories must show the same tree through two nodes. Each CHECK names a function below.
"""
import ctypes
import errno
import fcntl
import mmap
import os
import signal
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

PAGE = mmap.PAGESIZE
libc = ctypes.CDLL(None, use_errno=True)


def make(name, size):
    with open(name, "wb") as file:
        file.truncate(size)


def mapped(name, access):
    with open(name, "rb" if access == mmap.ACCESS_READ else "r+b") as file:
        return mmap.mmap(file.fileno(), 0, access=access)


@contextmanager
def beside(step):
    """Repeats a step in another process. A thread would hold Python's lock during its page faults."""
    child = os.fork()
    if child == 0:
        while True:
            step()
            os.sched_yield()
    try:
        yield
    finally:
        os.kill(child, signal.SIGKILL)
        assert os.waitpid(child, 0)[1] == signal.SIGKILL


def writers_beside_write_back():
    """Two writers meet pages that the kernel still writes back. Parallel writes crash Linux 6.1 there."""
    size = 64 * PAGE
    make("file", size)
    files = [os.open("file", os.O_WRONLY) for _ in range(2)]
    stored = os.open("file", os.O_RDWR)
    # Python's own mappings close a descriptor at their end, which waits for the write-back.
    libc.mmap.restype = ctypes.c_void_p
    with ThreadPoolExecutor(2) as writers:
        for turn in range(1, 41):
            address = ctypes.c_void_p(libc.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, stored, 0))
            ctypes.memset(address, turn, size)
            # The write-back now has to wait for the token.
            os.stat(f"{far}/file")
            assert libc.munmap(address, size) == 0
            assert list(writers.map(os.pwrite, files, [b"x", b"y"], [0, 1])) == [1, 1]
            assert os.pread(stored, 3, 0) == b"xy" + bytes([turn])


def own_writes():
    """A mapping shows each write of its node at once, also while a reader keeps fetching the pages."""
    make("file", 2 * PAGE + 1)
    pages = mapped("file", mmap.ACCESS_READ)
    kinds = [os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_DSYNC, os.O_RDWR | os.O_DIRECT]
    files = [os.open("file", flags) for flags in kinds]
    # The flags of the open still decide whether this descriptor uses the pages.
    files.append(os.open("file", os.O_RDWR | os.O_APPEND))
    fcntl.fcntl(files[-1], fcntl.F_SETFL, 0)
    with beside(lambda: pages[PAGE - 1 : PAGE + 1]):
        for turn in range(1, 101):
            data = bytes([turn, turn])
            assert pages[PAGE - 1 : PAGE + 1] != data
            os.pwrite(files[turn % len(files)], data, PAGE - 1)
            assert pages[PAGE - 1 : PAGE + 1] == data, f"the mapping misses write {turn}"

    # The second descriptor holds the lock of an absent page during its write, on Linux 6.1.
    fcntl.fcntl(files[1], fcntl.F_SETFL, os.O_APPEND)
    for log in [os.open("file", os.O_WRONLY | os.O_APPEND), files[1]]:
        os.ftruncate(log, 1)
        assert pages[1] == 0
        os.write(log, b"a")
        assert pages[1:2] == b"a", "the mapping misses an append"
    os.posix_fadvise(files[1], 0, 0, os.POSIX_FADV_DONTNEED)
    os.ftruncate(files[1], PAGE + 1)
    assert os.write(files[1], b"b") == 1 and pages[PAGE + 1] == ord("b")


def write_after_store():
    """A write replaces an earlier store into the same bytes, and keeps the stores beside them."""
    make("file", PAGE)
    file = os.open("file", os.O_WRONLY)
    pages = mapped("file", mmap.ACCESS_WRITE)
    pages[:6] = b"stored"
    os.pwrite(file, b"WR", 2)
    assert pages[:6] == b"stWRed", pages[:6]
    pages.flush()
    assert open(f"{far}/file", "rb").read(6) == b"stWRed"


def shared_stores():
    """Another node's open gets the stores into a mapping, and so does the next holder of a lock."""
    make("file", PAGE)
    files = [os.open(path, os.O_RDWR) for path in ["file", f"{far}/file"]]
    mappings = [mmap.mmap(file, 0) for file in files]
    for turn in range(1, 11):
        mappings[0][1] = turn
        assert open(f"{far}/file", "rb").read(2)[1] == turn, f"a copy misses store {turn}"

    for lock in [fcntl.flock, fcntl.lockf]:
        for file, pages in [*zip(files, mappings)] * 10:
            lock(file, fcntl.LOCK_EX)
            pages[0] += 1
            lock(file, fcntl.LOCK_UN)
    assert open("file", "rb").read(1)[0] == 40


def waiting_opens():
    """An open for reading and writing waits until another node has synced or unmapped its stores."""

    def waiter():
        shell = subprocess.Popen(["sh", "-c", ': >"$1"; : <>"$0"', f"{far}/file", f"{far}/begun"])
        while not os.path.exists("begun"):
            time.sleep(0.1)
        os.unlink("begun")
        time.sleep(3)
        assert shell.poll() is None, "the open does not wait"
        return shell

    make("file", PAGE)
    pages = mapped("file", mmap.ACCESS_WRITE)
    pages[0] = 1
    shell = waiter()
    assert open(f"{far}/file", "rb").read(1) == b"\1"
    pages.flush()
    assert shell.wait(50) == 0

    pages[0] = 2
    shell = waiter()
    shell.terminate()
    assert shell.wait(50) == -signal.SIGTERM
    shell = waiter()
    pages.close()
    assert shell.wait(50) == 0


def conflicting_stores():
    """If two nodes have stored into one byte, the later one gets an error."""
    make("file", PAGE)
    first, second = [mapped(path, mmap.ACCESS_WRITE) for path in ["file", f"{far}/file"]]
    first[0], second[0] = 1, 2
    first.flush()
    try:
        second.flush()
    except OSError as error:
        assert error.errno == errno.EIO and open("file", "rb").read(1) == b"\1"
        # The report of the loss ends with its file.
        os.unlink("file")
        return
    raise AssertionError("the second store has replaced the first")


def submit_one(file, opcode, data, offset, flags=0):
    """Makes one asynchronous call with a buffer. Returns its result."""
    setup, submit, get_events = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}[os.uname().machine]
    context = ctypes.c_ulong()
    assert libc.syscall(setup, 1, ctypes.byref(context)) == 0
    block = struct.pack("12xIHHIQQq16x", flags, opcode, 0, file, ctypes.addressof(data), len(data), offset)
    event = (ctypes.c_int64 * 4)()
    assert libc.syscall(submit, context, 1, (ctypes.c_char_p * 1)(block)) == 1
    assert libc.syscall(get_events, context, 1, 1, event, None) == 1
    return event[2]


def asynchronous_ends():
    """Asynchronous reads and appends find the end that another node has given the file."""
    read, write = 0, 1
    make("log", 0)
    file = os.open("log", os.O_RDWR | os.O_DIRECT)
    other = os.open(f"{far}/log", os.O_WRONLY | os.O_APPEND)
    for turn in range(10):
        os.write(other, b"far\n")
        record = ctypes.create_string_buffer(4)
        assert submit_one(file, read, record, 8 * turn) == 4 and record.raw == b"far\n"
        assert submit_one(file, write, ctypes.create_string_buffer(b"own\n", 4), 0, os.RWF_APPEND) == 4
    assert open(f"{far}/log", "rb").read() == b"far\nown\n" * 10

    # An append that meets one of the other node fails, or finds its place.
    os.ftruncate(file, 0)
    counted = mmap.mmap(-1, 8)

    def append():
        os.write(other, b"far\n")
        counted[:] = struct.pack("q", struct.unpack("q", counted)[0] + 1)
        time.sleep(0.002)

    with beside(append):
        results = [submit_one(file, write, ctypes.create_string_buffer(b"own\n", 4), 0, os.RWF_APPEND) for _ in range(100)]
    log = open(f"{far}/log", "rb").read()
    assert log.count(b"own") == results.count(4) and log.count(b"far") >= struct.unpack("q", counted)[0]

    # Both nodes append at the same instant.
    os.ftruncate(file, 0)
    files = [file, os.open(f"{far}/log", os.O_RDWR | os.O_DIRECT)]
    record = ctypes.create_string_buffer(b"two\n", 4)
    with ThreadPoolExecutor(2) as both:
        results = [count for _ in range(40) for count in both.map(lambda own: submit_one(own, write, record, 0, os.RWF_APPEND), files)]
    assert open("log", "rb").read() == b"two\n" * results.count(4)


def asynchronous_overwrites():
    """An asynchronous write replaces the record that another node has just appended."""
    write = 1
    make("log", 0)
    file = os.open("log", os.O_RDWR)
    other = os.open(f"{far}/log", os.O_WRONLY | os.O_APPEND)
    for turn in range(10):
        os.write(other, b"far\n")
        # This extends the file, so its thread waits as that of an append would.
        assert submit_one(file, write, ctypes.create_string_buffer(b"own\nown\n", 8), 8 * turn) == 8
    assert open(f"{far}/log", "rb").read() == b"own\n" * 20


def opposite_resizes():
    """Two nodes push sizes to each other while their own kernels take none."""
    make("file", 0)
    files = [os.open(path, os.O_RDWR) for path in ["file", f"{far}/file"]]

    def resize(file):
        for turn in range(1, 31):
            os.ftruncate(file, turn)
            os.posix_fallocate(file, 0, turn * PAGE + file)
            os.pwrite(file, b"x", 40 * PAGE + file)

    with ThreadPoolExecutor(2) as both:
        list(both.map(resize, files))
    assert os.fstat(files[0]).st_size == os.fstat(files[1]).st_size


def asynchronous_writes():
    """Asynchronous writes reach a busy mapping. They also end if they take all places for background requests."""
    setup, submit, get_events = {"x86_64": (206, 209, 208), "aarch64": (0, 2, 4)}[os.uname().machine]
    depth_max = 300
    make("file", depth_max * PAGE)
    file = os.open("file", os.O_WRONLY | os.O_DIRECT)
    pages = mapped("file", mmap.ACCESS_WRITE)
    context = ctypes.c_ulong()
    assert libc.syscall(setup, depth_max, ctypes.byref(context)) == 0

    def write(byte, depth):
        data = ctypes.create_string_buffer(byte)
        # Each block is a `struct iocb` with IOCB_CMD_PWRITE.
        packed = [struct.pack("16xHHIQQq16x", 1, 0, file, ctypes.addressof(data), 1, page * PAGE) for page in range(depth)]
        blocks = (ctypes.c_char_p * depth)(*packed)
        events = (ctypes.c_int64 * 4 * depth)()
        assert libc.syscall(submit, context, depth, blocks) == depth
        assert libc.syscall(get_events, context, depth, depth, events, None) == depth
        assert [event[2] for event in events] == [1] * depth

    with beside(lambda: pages[: 8 * PAGE : PAGE]):
        for turn in range(1, 21):
            write(bytes([turn]), 8)
            assert pages[: 8 * PAGE : PAGE] == bytes([turn]) * 8, f"the mapping misses write {turn}"

    pages[1::PAGE] = b"s" * depth_max
    with beside(lambda: pages[::PAGE]):
        write(b"w", depth_max)
    pages.flush()
    found = open(f"{far}/file", "rb").read()
    assert found[::PAGE] + found[1::PAGE] == b"w" * depth_max + b"s" * depth_max


def lmdb():
    """LMDB writes its root through one descriptor, and reads it through a mapping. `mdb_load` commits every 100 records."""
    records = "".join(f"key{number}\nvalue\n" for number in range(1000))
    subprocess.run(["mdb_load", "-T", "."], input=records, text=True, check=True)
    found = subprocess.check_output(["mdb_stat", far], text=True)
    assert "Entries: 1000\n" in found, found


def moved_directories():
    """The jobs of a queue are directories. The other node moves them, and this one moves them on, or back."""
    for stage in ["new", "work", "done"]:
        os.mkdir(stage)

    def take(job):
        os.rename(f"{far}/new/{job}", f"{far}/work/{job}")

    for job, target in [("on", "done"), ("back", "new")]:
        os.makedirs(f"new/{job}/inner")
        take(job)
        os.rename(f"work/{job}", f"{target}/{job}")
        assert os.listdir(f"{far}/{target}/{job}") == ["inner"]

    os.makedirs("new/used/inner")
    subprocess.run(["mount", "-t", "tmpfs", "none", "new/used/inner"], check=True)
    inner = os.open("new/used/inner", os.O_PATH)
    try:
        take("used")
        os.rename("work/used", "done/used")
        assert os.path.ismount("done/used/inner")
    finally:
        subprocess.run(["umount", "--lazy", "--no-canonicalize", f"/proc/{os.getpid()}/fd/{inner}"], check=True)

    # A listing cannot move the kernel's entries while another worker renames.
    def finish(job):
        take(job)
        os.listdir("work")
        os.rename(f"work/{job}", f"done/{job}")

    for job in range(20):
        os.mkdir(f"new/{job}")
        os.open(f"new/{job}", os.O_PATH)
    with ThreadPoolExecutor(4) as workers:
        list(workers.map(finish, range(20)))
    assert os.listdir(f"{far}/work") == []


def removed_files():
    """The bind of a file survives its replacement and its removal. A file that nothing holds frees its space at once."""
    for remove in [["sed", "-i", "s/old/new/", "file"], ["rm", "file"]]:
        with open("file", "w") as file:
            file.write("old")
        with tempfile.NamedTemporaryFile() as bind:
            subprocess.run(["mount", "--bind", "file", bind.name], check=True)
            try:
                subprocess.run(remove, check=True)
                # The cached attributes expire meanwhile.
                time.sleep(2)
                assert subprocess.check_output(["cat", bind.name]) == b"old"
            finally:
                subprocess.run(["umount", bind.name], check=True)

    space = os.statvfs(".")
    most = space.f_bavail * space.f_frsize * 3 // 5
    for _ in range(2):
        with open("large", "wb") as file:
            os.posix_fallocate(file.fileno(), 0, most)
        os.unlink("large")


def crash():
    """Open files, a mapping, a lock and its waiters survive a crash of the daemon. PULSAR names the program of `dev up`."""
    cluster = os.path.dirname(first)

    def pulsar(*words):
        return subprocess.check_output([os.environ["PULSAR"], *words], cwd="/", text=True)

    def on_node(*words):
        return pulsar("--config", f"{cluster}/state/n1/pulsar.toml", *words)

    make("file", PAGE)
    file, removed, lock = [os.open(name, os.O_RDWR | os.O_CREAT) for name in ["file", "removed", "lock"]]
    os.write(removed, b"kept")
    os.unlink("removed")
    fcntl.flock(lock, fcntl.LOCK_EX)
    patient, signalled = [subprocess.Popen(["flock", "lock", "true"]) for _ in range(2)]
    deadline = time.time() + 120
    while on_node("locks").count("wait") < 2:
        assert time.time() < deadline
        time.sleep(0.2)
    pages = mapped("file", mmap.ACCESS_WRITE)
    pages[:6] = b"stored"
    pages.flush()
    on_node("sync")

    pulsar("dev", "crash", "1", "--dir", cluster)
    signalled.terminate()
    pulsar("dev", "start", "1", "--dir", cluster)

    assert signalled.wait(120) == -signal.SIGTERM
    assert os.pread(removed, 4, 0) + pages[:6] == b"keptstored"
    os.pwrite(file, b"WR", 2)
    os.fsync(file)
    assert pages[:6] == open(f"{far}/file", "rb").read(6) == b"stWRed"
    assert patient.poll() is None and subprocess.call(["flock", "--nonblock", f"{far}/lock", "true"]) == 1
    os.close(lock)
    assert patient.wait(120) == 0
    assert on_node("losses").strip() == "no losses"


first, second = map(os.path.abspath, sys.argv[1:3])
for check in sys.argv[3:]:
    near = tempfile.mkdtemp(dir=first)
    far = os.path.join(second, os.path.basename(near))
    os.chdir(near)
    globals()[check]()
