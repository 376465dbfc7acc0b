#!/bin/bash
# Restarts the daemon of a single node under an open file, a mapping, a writer and waiting locks: `restart.sh PULSAR`, as root in an
# empty directory. `machine.sh` runs it under another kernel.
set -euo pipefail
pulsar=$1 dir=$PWD/cluster log=$PWD/cluster/state/n1/data/pulsard.log
finish() {
    [ $? = 0 ] || tail -n 30 "$log"
    "$pulsar" dev down --dir "$dir" >/dev/null
}
trap finish EXIT
# An emulated processor can stand still for longer than the usual lease.
"$pulsar" dev up --dir "$dir" --nodes 1 --disk-size 256M --cache-mib 64 --timings patient >/dev/null

python3 -u - "$pulsar" "$dir" <<'END'
import ctypes, errno, fcntl, mmap, os, signal, struct, subprocess, sys, threading, time
program, cluster = sys.argv[1:]
libc, mount, ended = ctypes.CDLL(None, use_errno=True), cluster + "/n1", {}
def pulsar(*words):
    return subprocess.run([program, "--config", cluster + "/state/n1/pulsar.toml", *words], capture_output=True, text=True)
def soon(holds):
    end = time.time() + 90
    while not holds():
        assert time.time() < end, ended
        time.sleep(0.1)
def create(name): return os.open(f"{mount}/{name}", os.O_RDWR | os.O_CREAT)
def lock(file, command, kind, start, length):
    return libc.fcntl(file, command, struct.pack("hhqqi4x", kind, 0, start, length, 0)) and ctypes.get_errno()
def flock(file, how): return libc.flock(file, how) and ctypes.get_errno()
def start(name, work):
    thread = threading.Thread(target=lambda: ended.update({name: work()}), daemon=True)
    thread.start()
    return thread

data, removed, appended = create("data"), create("removed"), create("appended")
os.write(data, b"written".ljust(8192)), os.write(removed, b"kept"), os.unlink(mount + "/removed")
mapping = mmap.mmap(data, 8192)
mapping[4096:4102] = b"before"
def append():
    count = 0
    while "enough" not in ended:
        count += os.write(appended, b"x")
        time.sleep(0.02)
    return count

holder, ranged, signalled, others = create("lock"), create("lock"), create("lock"), [create("lock") for _ in range(20)]
assert flock(holder, fcntl.LOCK_EX) == lock(holder, fcntl.F_OFD_SETLK, fcntl.F_WRLCK, 0, 15) == 0
signal.signal(signal.SIGUSR1, lambda *_: None)
start("range", lambda: lock(ranged, fcntl.F_OFD_SETLKW, fcntl.F_RDLCK, 10, 10))
victim = start("signalled", lambda: flock(signalled, fcntl.LOCK_EX))
for other in others: start(other, lambda other=other: flock(other, fcntl.LOCK_SH))
soon(lambda: pulsar("locks").stdout.count("wait") >= 22)

# Only the kernel can repeat the requests of a covered mount. An old one cannot, so the restart is refused there.
subprocess.run(["mount", "-t", "tmpfs", "none", mount], check=True)
restart = pulsar("restart")
subprocess.run(["umount", mount], check=True)
assert restart.returncode == 0 or "before Linux 6.9 this needs a path" in restart.stderr, restart.stderr
start("writer", append)
for _ in range(2):
    restart = pulsar("restart")
    assert restart.returncode == 0, restart.stderr
assert not ended, ended
assert os.pread(data, 7, 0) + os.pread(removed, 4, 0) + mapping[4096:4102] == b"writtenkeptbefore"
mapping[0:5] = b"after"
mapping.flush()
assert open(mount + "/data", "rb").read(4102).split() == [b"afteren", b"before"]
print("open files and mappings: good")

signal.pthread_kill(victim.ident, signal.SIGUSR1)
soon(lambda: ended)
assert ended == {"signalled": errno.EINTR}, ended
os.close(holder)
soon(lambda: len(ended) == 22)
assert [ended[name] for name in ["range", *others]] == [0] * 21, ended
tries = [(fcntl.F_WRLCK, 0, 10), (fcntl.F_WRLCK, 20, 0), (fcntl.F_RDLCK, 10, 10), (fcntl.F_WRLCK, 10, 1), (fcntl.F_WRLCK, 19, 1)]
assert [lock(signalled, fcntl.F_OFD_SETLK, *one) for one in tries] == [0, 0, 0, errno.EAGAIN, errno.EAGAIN]
assert [flock(signalled, how | fcntl.LOCK_NB) for how in [fcntl.LOCK_EX, fcntl.LOCK_SH]] == [errno.EAGAIN, 0]
print("waiting locks: good")

ended["enough"] = True
soon(lambda: "writer" in ended)
os.fsync(appended)
assert os.fstat(appended).st_size == ended["writer"] > 0
END
# A newer kernel could have repeated the requests. The writer may have added one.
[ "$(grep -c 'takes over 2[23] waiting' "$log")" = 2 ]
