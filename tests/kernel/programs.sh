#!/bin/bash
# Runs the programs whose results depend on the kernel on two nodes: `programs.sh PULSAR`, as root in an empty directory. `machine.sh`
# runs it under another kernel. PATH must lead to calls.py, events.py, inner_mounts.py, coherence, fsx2, order, and tests/programs/sqlite.sh.
#
#   ONLY  a regular expression for the names of the checks to run
set -euo pipefail
pulsar=$1 dir=$PWD/cluster failed=0
mounts=("$dir/n1" "$dir/n2")
finish() {
    [ $? = 0 ] || tail -n 15 "$dir"/state/n*/data/pulsard.log
    "$pulsar" dev down --dir "$dir" >/dev/null
}
trap finish EXIT
# An emulated processor can stand still for longer than the usual lease.
"$pulsar" dev up --dir "$dir" --nodes 2 --disk-size 512M --timings patient >/dev/null

# check NAME COMMAND…: a boot takes long, so one failure does not keep the other checks from running.
check() {
    local began=$SECONDS result=good
    [[ $1 =~ ${ONLY:-.} ]] || return 0
    "${@:2}" || result=BAD failed=1
    echo "$1: $result after $((SECONDS - began)) s"
}

# SQLite shares its index through a writable mapping here, and reads the database through another one.
wal_mode() {
    local mount found
    for mount in "${mounts[@]}"; do
        found=$({
            echo 'pragma journal_mode=wal; pragma mmap_size=1000000; pragma wal_autocheckpoint=3; create table if not exists t(n);'
            seq -f 'insert into t values(%g);' 20
            echo 'select count(*), (select * from pragma_integrity_check) from t;'
        } | sqlite3 -bail "$mount/wal.db" | tail -n 1) || return 1
    done
    [ "$found" = '40|ok' ]
}

# All writes go through the page cache.
cached_order() {
    local result=0
    "$pulsar" dev --dir "$dir" on 1 fs set dev cache=always >/dev/null || return 1
    order "${mounts[@]}" --seconds 15 --beside evictions,opens,unlocks,growth </dev/null || result=1
    "$pulsar" dev --dir "$dir" on 1 fs set dev cache=auto >/dev/null
    return $result
}

# git maps its packs and its index. tests/programs/git.sh would keep an emulated processor busy for many minutes.
push_and_repack() {
    local git=(git -c user.name=test -c user.email=test@example.org -c init.templateDir= -c init.defaultBranch=main) mount clone
    "${git[@]}" init -q --bare "${mounts[0]}/hub" || return 1
    for mount in "${mounts[@]}"; do
        clone=$mount/clone-${mount##*/}
        "${git[@]}" clone -q "$mount/hub" "$clone" && seq 1000 >>"$clone/file" || return 1
        "${git[@]}" -C "$clone" add file && "${git[@]}" -C "$clone" commit -q -m more || return 1
        "${git[@]}" -C "$clone" push -q origin main && "${git[@]}" -C "$mount/hub" gc -q || return 1
    done
    git -C "${mounts[0]}/hub" fsck --strict --no-progress && [ "$(git -C "${mounts[0]}/hub" show main:file | wc -l)" = 2000 ]
}

for name in own_writes write_after_store asynchronous_writes asynchronous_ends lmdb moved_directories removed_files \
    shared_stores waiting_opens asynchronous_overwrites opposite_resizes writers_beside_write_back; do
    check $name calls.py "${mounts[@]}" $name
done
check inner_mounts inner_mounts.py "${mounts[@]}"
check fsx_alone fsx2 "${mounts[0]}" --ops 1000
check fsx_shared fsx2 "${mounts[@]}" --seed 2 --ops 500
check sqlite_journal env ROUNDS=10 sqlite.sh "${mounts[@]}"
check sqlite_wal wal_mode
check git push_and_repack
check order cached_order
if dpkg --compare-versions "$(uname -r)" ge 6.9; then
    check crash env PULSAR="$pulsar" calls.py "${mounts[@]}" crash
fi
# This reports a loss, which the crash must not find.
check conflicting_stores calls.py "${mounts[@]}" conflicting_stores
# More jobs would delay the looks so much that their rounds would not count.
check coherence coherence "${mounts[@]}" --rounds 1 --brief --jobs 1 --waiting-jobs 0 --log-seconds 6
# These come last, because they turn the setting `events` on.
for name in scenes exchanges random_changes saves last_write other_mounts killed_echo watcher_crashes read_only; do
    check events_$name events.py "$pulsar" "$dir" $name
done
exit $failed
