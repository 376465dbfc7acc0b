#!/bin/bash
# Runs PostgreSQL, SQLite, nginx and tar as units on n1, outside `pulsar ha`, and applies one kind of fault to that machine again and
# again. The other nodes work in other directories. The file system has quotas and an hourly schedule.
#   cuts, freezes: each lasts 4 to 30 s. No program may see an error, and `status -x` must be content without a command.
#   crashes: the daemon gets SIGKILL, and has the setting `restart_units`. Each program must work again within a minute.
# At the end, all that a program has acknowledged must be there.
# Usage: long_drills.sh PULSAR cuts|freezes|crashes [ROUNDS], as root in an empty directory
. "$(dirname "$0")/machines.sh"
LOADS=(1:pgbench 1:sqlite 1:uploads 1:tar 2:saves 3:saves)

fail() { echo "$*" >&2; exit 1; }
ask() { on 1 psql -XqtA -h 127.0.0.1 -U postgres -c "$1"; }
epoch() { on 2 pulsar status --json | jq .epoch || true; }
# The file in which a load notes what has succeeded, or its errors.
notes() { echo "root${1%:*}/var/tmp/${1#*:}.$2"; }
count() { wc -l <"$(notes "$1" acks)"; }

make_load() {
    printf '[Service]\nExecStart=/loads %s %s\nStandardOutput=append:/var/tmp/%s.acks\nStandardError=append:/var/tmp/%s.errors\n' \
        "${1#*:}" "$fault" "${1#*:}" "${1#*:}" >"root${1%:*}/etc/systemd/system/${1#*:}.service"
    install "$(dirname "$0")/long_loads.sh" "root${1%:*}/loads"
    on "${1%:*}" systemctl start "${1#*:}"
}

set_up() {
    on 1 install -d -o www-data /mnt/web/{,files,parts} /mnt/{sqlite,tar,n2,n3}
    # Frequent checkpoints keep pages of tables on their way to the disks.
    on 1 pg_createcluster "$VERSION" main -d /mnt/pg --start-conf manual -o checkpoint_timeout=30s -- --data-checksums -A trust >/dev/null
    for dir in pg web sqlite tar n2 n3; do on 1 pulsar quota set /mnt/$dir --size 600M --files 1M >/dev/null; done
    on 1 pulsar quota set data --every-user --size 800M >/dev/null
    on 1 pulsar snapshot schedule data --hourly 24 >/dev/null
    if [ "$fault" = crashes ]; then
        sed -i '1i restart_units = ["*"]' root1/etc/pulsar/pulsar.toml
        on 1 pulsar restart >/dev/null
    fi
    mkdir -p root1/{etc/nginx,var/lib/nginx,var/log/nginx,var/tmp/tree/{0..9}}
    cat >root1/etc/nginx/nginx.conf <<-END
	user www-data;
	worker_processes 2;
	pid /run/nginx.pid;
	error_log /var/log/nginx/error.log warn;
	events {}
	http {
	    access_log /mnt/web/access.log;
	    client_body_temp_path /mnt/web/parts;
	    server { listen 127.0.0.1:80; root /mnt/web/files; dav_methods PUT; }
	}
	END
    for file in root1/var/tmp/tree/{0..9}/{1..20}; do printf "$file %s\n" {1..100} >"$file"; done
    tar -C root1/var/tmp/tree -cf root1/var/tmp/tree.tar {0..9}
    on 1 sqlite3 /mnt/sqlite/base 'pragma journal_mode = wal; create table rows(name text primary key, filler)' >/dev/null
    on 1 systemctl start "$UNIT" nginx
    on 1 pgbench -q -i -h 127.0.0.1 -U postgres postgres 2>/dev/null
    ask "alter table pgbench_history add run text default current_setting('application_name')"
    # Only the loads may have unwritten changes in the first round.
    on 1 pulsar sync
    for load in "${LOADS[@]}"; do make_load "$load"; done
}

# Waits until each load has succeeded twice more, because its next success may have begun earlier. An archive takes many seconds,
# and ends with a comparison, so one is enough.
all_work_by() {
    local load; local -A wanted
    for load in "${LOADS[@]}"; do wanted[$load]=$(($(count "$load") + 2)); done
    wanted[1:tar]=$((${wanted[1:tar]} - 1))
    for load in "${LOADS[@]}"; do
        until [ "$(count "$load")" -ge "${wanted[$load]}" ]; do
            ((SECONDS <= $1)) || fail "$load does not work again"
            sleep 0.5
        done
    done
}

errors() {
    local load
    for load in "${LOADS[@]}"; do
        [[ $fault = crashes && $load = 1:* ]] || cat "$(notes "$load" errors)"
    done
    [ "$fault" != crashes ] || return 0
    cat root1/var/log/nginx/error.log
    grep -E 'ERROR|FATAL|PANIC|Input/output' "root1/var/log/postgresql/postgresql-$VERSION-main.log" || true
    on 1 systemctl is-active "$UNIT" nginx pgbench sqlite uploads tar | grep -vx active || true
}

hiccup() {
    local seconds=$((4 + $1 * 8 % 27)) kind=$fault before; before=$(epoch)
    case $fault:$(($1 % 2)) in
        cuts:*) ip link set n1 nomaster; sleep $seconds; ip link set n1 master switch ;;
        *:0) kind=machine; echo 1 >"$group/1/cgroup.freeze"; sleep $seconds; echo 0 >"$group/1/cgroup.freeze" ;;
        *:1) kind=daemon; signal_daemon STOP; sleep $seconds; signal_daemon CONT ;;
    esac
    local begun=$SECONDS
    all_work_by $((begun + 60))
    slowest=$((SECONDS - begun > slowest ? SECONDS - begun : slowest))
    soon on 1 pulsar status -x
    (($(epoch) == before)) || deaths=$((deaths + 1))
    echo "round $(($1 + 1)) ($kind, $seconds s): content after $((SECONDS - begun)) s"
}

signal_daemon() { on 1 systemctl kill --kill-who=main --signal="$1" pulsard; }

# Whether a new daemon serves the mount, and the record of losses is the only problem.
has_recovered() {
    [ "$(on 1 systemctl show --value -p NRestarts pulsard)" -gt "$1" ] && on 1 stat -f /mnt &&
        { on 1 pulsar status --json || true; } | jq -e '.writes_accepted.level == "ok" and all(.problems[]; .code == "data_lost")'
}

crash() {
    local begun=$SECONDS starts; starts=$(on 1 systemctl show --value -p NRestarts pulsard)
    signal_daemon KILL
    until has_recovered "$starts" >/dev/null 2>&1; do
        ((SECONDS <= begun + 60)) || fail "n1 does not recover"
        sleep 1
    done
    all_work_by $((begun + 60))
    slowest=$((SECONDS - begun > slowest ? SECONDS - begun : slowest))
    # Each daemon has its own events.
    local units; units=$(on 1 pulsar events | sed -n 's/.*pulsard has restarted \([^ ,]*\).*/\1/p' | sort)
    [ -z "$(uniq -d <<<"$units")" ] || fail "one crash has restarted a unit twice: $units"
    restarts=$((restarts + $(wc -w <<<"$units")))
    echo "round $(($1 + 1)): all work again after $((SECONDS - begun)) s; restarted:" ${units:-none}
}

check_postgres() {
    local wrong
    ask 'select run, count(*) from pgbench_history group by run' >found
    # The last row of each of the two clients may have lost only its acknowledgement.
    wrong=$(awk -F '|' 'NR == FNR { found[$1] = $2; next } found[$1] < $2 || found[$1] > $2 + 2' found "$(notes 1:pgbench acks)")
    [ -z "$wrong" ] || fail "PostgreSQL has other rows than these runs have committed: $wrong"
    [ "$(ask 'select count(distinct sum) from (select sum(delta) from pgbench_history union select sum(abalance) from pgbench_accounts
        union select sum(bbalance) from pgbench_branches union select sum(tbalance) from pgbench_tellers) sums')" = 1 ] ||
        fail "the sums of PostgreSQL differ"
    on 1 systemctl stop "$UNIT"
    on 2 pg_checksums --check -D /mnt/pg >/dev/null
    echo "PostgreSQL: all $(awk -F '|' '{ rows += $2 } END { print rows }' "$(notes 1:pgbench acks)") committed rows are there"
}

# Another node reads the files, so no cache of n1 can hide a loss.
check_files() {
    cp root1/var/tmp/{*.acks,tree.tar} root2/var/tmp
    on 2 /loads check "$fault"
    echo "SQLite: all $(count 1:sqlite) committed rows are there"
    echo "nginx: all $(count 1:uploads) acknowledged uploads are there"
    echo "tar: $(count 1:tar) archives of 200 files were right"
}

report() {
    local status=$? load
    set +e
    trap - ERR
    if [ $status != 0 ]; then
        for load in "${LOADS[@]}"; do tail -v -n 5 "$(notes "$load" errors)"; done
        tail -v -n 15 root1/var/log/{nginx/error,postgresql/*}.log
        for command in 'status -x' losses events; do on 1 pulsar $command | tail -n 60; done
    fi
    (exit $status)
    finish
}

all() {
    fault=${1:-} slowest=0 deaths=0 restarts=0
    [[ $fault =~ ^(cuts|freezes|crashes)$ ]] || fail "name a fault: cuts, freezes or crashes"
    local round rounds=${2:-20}
    trap report EXIT
    set_up
    all_work_by $((SECONDS + 120))
    for ((round = 0; round < rounds; round++)); do
        sleep $((RANDOM % 5)).$((RANDOM % 10))
        if [ "$fault" = crashes ]; then crash $round; else hiccup $round; fi
        [ -z "$(errors)" ] || fail "programs have seen errors: $(errors | head -n 20)"
    done
    [ -z "$(errors)" ] || fail "programs have seen errors: $(errors | head -n 20)"
    for load in "${LOADS[@]}"; do on "${load%:*}" systemctl stop "${load#*:}"; done
    on 1 systemctl stop nginx
    check_postgres
    check_files
    if [ "$fault" = crashes ]; then
        ((rounds == 0 || restarts > 0)) || fail "no crash has barred a program"
        on 1 pulsar losses ack --yes >/dev/null
        echo "$rounds crashes, $restarts restarts of units; all programs worked again within $slowest s"
    else
        ((rounds < 2 || deaths > 0)) || fail "the cluster has never declared n1 dead"
        echo "$rounds $fault, $deaths with a new epoch, no error; all programs worked again within $slowest s"
    fi
    on 1 pulsar fsck data >/dev/null
    soon on 1 pulsar status -x
}

main "$@"
