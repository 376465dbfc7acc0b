#!/bin/bash
# Measures how soon an address answers from another node, with Pulsar and with keepalived in the same run: `times.sh PULSAR [ROUNDS]`.
# It also counts the rounds in which two nodes had the address. It needs root, python3 and keepalived.
set -eu
pulsar=$(realpath "$1") dir=$(mktemp -d "${PULSAR_TEST_DIR:-/var/tmp}/pulsar-times.XXXX")
trap '"$pulsar" dev --dir "$dir/cluster" down >/dev/null; rm -rf "$dir"' EXIT
"$pulsar" dev --dir "$dir/cluster" up --netns --disk-size 1G >/dev/null
"$pulsar" dev --dir "$dir/cluster" on 1 ha add probe --ip 10.77.0.80 >/dev/null
prefix=$("$pulsar" dev --dir "$dir/cluster" exec 1 -- ip netns identify | sed 's/-n1$//')
ip -n "$prefix-switch" address add 10.77.0.254/24 dev switch
# 'ip netns exec' would hide the control groups from the daemons that this starts.
nsenter --net="/run/netns/$prefix-switch" python3 - "$pulsar" "$dir" "$prefix" "${2:-10}" <<'END'
import os, random, signal, socket, statistics, subprocess, sys, time
pulsar, scratch, prefix, rounds = sys.argv[1:]
NODES, ADDRESSES = (1, 2, 3), {"Pulsar": "10.77.0.80", "keepalived": "10.77.0.81"}
ECHO = "import socket, sys\ns = socket.socket(type=socket.SOCK_DGRAM); s.bind(('', 7))\nwhile 1: s.sendto(sys.argv[1].encode(), s.recvfrom(1)[1])"

def run(*words): return subprocess.run(words, check=True, capture_output=True, text=True).stdout
def dev(*words): return run(pulsar, "dev", "--dir", f"{scratch}/cluster", *map(str, words))
def start(node, *words): return subprocess.Popen(["ip", "netns", "exec", f"{prefix}-n{node}", *words], start_new_session=True)
def has(node, address): return f"{address}/" in run("ip", "-n", f"{prefix}-n{node}", "address")
def end(process): os.killpg(process.pid, signal.SIGKILL), process.wait()

def keepalived(node):
    base = f"{scratch}/{node}"
    with open(f"{base}.conf", "w") as file:
        file.write("vrrp_instance probe {\nstate BACKUP\nnopreempt\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {\n%s\n}\n}\n" % ADDRESSES["keepalived"])
    return start(node, "keepalived", "-n", "-P", "-f", f"{base}.conf", "-p", f"{base}.pid", "-r", f"{base}.vrrp")

def answerer(address):
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.settimeout(0.02), probe.sendto(b"?", (address, 7))
        try: return int(probe.recv(1))
        except OSError: return None

def owner(address, other_than=None):
    for _ in range(3000):
        if (node := answerer(address)) not in (None, other_than): return node
        time.sleep(0.005)
    sys.exit(f"{address} does not answer")

def silence(system, node):
    run("ip", "link", "set", f"n{node}", "nomaster")  # The cable keeps its carrier.
    return lambda: run("ip", "link", "set", f"n{node}", "master", "switch")

def crash(system, node):
    if system == "Pulsar":
        dev("crash", node)
        return lambda: dev("start", node)
    end(vrrp[node])
    return lambda: vrrp.update({node: keepalived(node)})

echoes, vrrp = [start(node, "python3", "-c", ECHO, str(node)) for node in NODES], {node: keepalived(node) for node in NODES}
try:
    print("| fault | system | median | longest | two owners |\n|---|---|---|---|---|")
    for fault in (silence, crash):
        for system, address in ADDRESSES.items():
            times, doubles = [], 0
            for _ in range(int(rounds)):
                time.sleep(3 + random.random())
                old, began = owner(address), time.monotonic()
                undo = fault(system, old)
                owner(address, old)
                times.append(time.monotonic() - began)
                doubles += has(old, address)
                undo()
            print(f"| {fault.__name__} | {system} | {statistics.median(times):.2f} s | {max(times):.2f} s | {doubles} of {rounds} |", flush=True)
finally:
    for process in [*echoes, *vrrp.values()]: end(process)
END
