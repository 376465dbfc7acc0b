"""A cluster of three nodes in the working directory, for scripts that run as `SCRIPT PULSAR [CHECK]…`, as root."""
import os
import subprocess
import sys
import time

PULSAR = os.path.abspath(sys.argv[1])
CLUSTER = os.path.abspath("cluster-" + os.path.basename(sys.argv[0]))
KERNEL = tuple(int(part) for part in os.uname().release.split(".")[:2])
# An emulated processor can stand still for longer than the usual lease.
IS_EMULATED = "QEMU" in open("/proc/cpuinfo").read()


def run(*words):
    done = subprocess.run([PULSAR, *map(str, words)], capture_output=True, text=True, cwd="/")
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return done.stdout


def dev(*words):
    return run("dev", *words, "--dir", CLUSTER)


def on(node, *words):
    return run("--config", f"{CLUSTER}/state/n{node}/pulsar.toml", *words)


def mount(node):
    return f"{CLUSTER}/n{node}"


def daemon(node):
    return int(open(f"{CLUSTER}/state/n{node}/data/pulsard.pid").read().split()[0])


def log(node):
    return open(f"{CLUSTER}/state/n{node}/data/pulsard.log").read()


def soon(holds, seconds=120):
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, "the wait has timed out"
        time.sleep(0.05)


def main(checks):
    """Runs the checks that the command line names, or all. Each gets a new directory, as a path from the root of a mount."""
    chosen = [check for check in checks if check.__name__ in sys.argv[2:] or not sys.argv[2:]]
    assert len(chosen) >= len(sys.argv[2:]), "a check is unknown"
    dev("up", "--disk-size", "512M", *(["--timings", "patient"] if IS_EMULATED else []))
    try:
        for check in chosen:
            began = time.monotonic()
            os.mkdir(f"{mount(1)}/{check.__name__}")
            subprocess.check_call(["sync", mount(1)])
            check(check.__name__)
            print(f"{check.__name__}: good after {time.monotonic() - began:.0f} s", flush=True)
    except BaseException:
        for node in 1, 2, 3:
            print(f"n{node}:", *log(node).splitlines()[-15:], sep="\n")
        raise
    finally:
        dev("down")
