#!/bin/bash
# Linux's own NFS client writes to a share and holds a lock, while the server's node restarts its daemon, gives the server away, and
# dies: `shares.sh PULSAR`. `machine.sh` runs this script.
set -euo pipefail
pulsar=$1 dir=$PWD/cluster
SERVER=nfs-10.77.0.102
trap 'echo "line $LINENO failed: $BASH_COMMAND"; dev on 3 ha logs $SERVER -n 30; dev on 3 status' ERR
dev() { "$pulsar" dev --dir "$dir" "$@"; }

# In each round, it appends the round's number to a locked file, and delivers a file of that name by a rename. It prints the number
# when the server has confirmed all that. Any error ends it, and Linux gives one after the loss of a lock.
writer() {
    python3 -u - <<'END'
import fcntl, itertools, os, time
with open("client/log", "w") as log:
    fcntl.lockf(log, fcntl.LOCK_EX)
    for number in itertools.takewhile(lambda _: not os.path.exists("enough"), itertools.count(1)):
        print(number, file=log, flush=True)
        os.fsync(log)
        with open("client/draft", "w") as draft:
            print(number, file=draft)
        try:
            os.rename("client/draft", f"client/{number:06}")
        except FileNotFoundError:
            # The client repeats a rename whose reply the last server could not send. The script checks the result in the end.
            pass
        print(number)
        time.sleep(0.5)
END
}

advances() {
    local before began=$SECONDS
    before=$(wc -l <told)
    until (($(wc -l <told) > before + 3)); do ((SECONDS < began + 200)) && kill -0 $writer && sleep 1 || return; done
    echo "$1: the client writes after $((SECONDS - began)) s"
    python3 -c '
import fcntl, sys
try:
    fcntl.lockf(open(sys.argv[1], "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    sys.exit("a node has got the lock of the client")
except BlockingIOError:
    pass' "$dir/n3/www/log"
}

# An emulated processor can stand still for longer than the usual lease.
"$pulsar" dev up --dir "$dir" --netns --disk-size 512M --cache-mib 64 --timings patient >/dev/null
mkdir -m 777 client "$dir/n3/www"
dev on 3 share add dev:/www --nfs 10.77.0.0/24 --ip 10.77.0.102 --on n1,n2
dev exec 3 -- mount -t nfs4 10.77.0.102:/www "$PWD/client"
touch told
writer >told & writer=$!
advances start

echo first >"$dir/n3/www/page"
test "$(cat client/page)" = first
echo second >"$dir/n3/www/page"
test "$(cat client/page)" = second

dev on 1 restart
advances restart
dev on 3 ha status $SERVER --json | grep -q '"starts": 1,'
dev on 3 ha move $SERVER n2
advances move
dev kill 2
advances kill

touch enough
wait $writer
cmp told "$dir/n3/www/log"
cat "$dir"/n3/www/0* | cmp told -
umount client
