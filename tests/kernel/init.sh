#!/bin/busybox sh
# The init process of the virtual machine that run.sh starts.
/bin/busybox --install -s /bin
export PATH=/bin HOME=/tmp
mount -t devtmpfs none /dev
mount -t proc none /proc
mount -t sysfs none /sys
mount -t tmpfs -o size=2G none /var/tmp
for module in /modules/*.ko; do insmod "$module"; done
ifconfig lo 127.0.0.1 up
echo "Linux $(uname -rm)"

dir=/var/tmp/cluster
export N1=$dir/n1 N2=$dir/n2 N3=$dir/n3
check() {
    pulsar dev up --dir $dir --disk-size 256M --timings "${TIMINGS:-normal}" >/tmp/up 2>&1 || { cat /tmp/up; return 1; }
    pulsar --config $dir/state/n1/pulsar.toml status
    echo hello >$dir/n1/file
    [ "$(cat $dir/n2/file)" = hello ] || return 1
    dd if=/dev/urandom of=$dir/n1/large bs=1M count=20 2>/dev/null
    cmp $dir/n1/large $dir/n3/large || return 1
    echo "files: good"
    # SQLite's WAL index is a shared mapping of a file that is open for writing.
    for i in 1 2 3; do
        sqlite3 $dir/n1/base 'pragma journal_mode=wal; create table if not exists t(n); insert into t values(1);' >/tmp/wal || return 1
    done
    [ "$(cat /tmp/wal)" = wal ] || return 1
    [ "$(sqlite3 $dir/n2/base 'select count(*) from t')" = 3 ] || return 1
    echo "mappings (SQLite in WAL mode): good"
    # The kernel must keep a name whose look-up is killed, or it would detach the mounts there.
    mkdir $dir/n1/inner && mount -t tmpfs none $dir/n1/inner && chmod 700 $dir/n2/inner || return 1
    # The name expires, and its look-up then waits for the token of the frozen node.
    sleep 2
    pulsar dev pause 2 --dir $dir >/dev/null || return 1
    timeout -s KILL 1 stat $dir/n1/inner >/dev/null && return 1
    pulsar dev resume 2 --dir $dir >/dev/null && umount $dir/n1/inner || return 1
    echo "a killed look-up: good"
    mkdir $dir/further && pulsar --config $dir/state/n1/pulsar.toml mount dev $dir/further -o ro >/dev/null || return 1
    [ $dir/further/file -ef $dir/n1/file ] || return 1
    # Each kernel needs its own way to attach a mount, and to replace a dead one.
    for end in stop kill; do
        pulsar dev $end 1 --dir $dir >/dev/null && pulsar dev start 1 --dir $dir >/dev/null || return 1
    done
    grep $dir/n1 /proc/self/mountinfo
    [ "$(cat $dir/n1/file)" = hello ] && [ "$(stat -c %i $dir/n1)" = 1 ] || return 1
    echo "stop and start: good"
    [ $dir/further/file -ef $dir/n1/file ] && ! touch $dir/further/file 2>/dev/null && umount $dir/further || return 1
    echo "a further mount: good"
    # A boot takes long, so one program's failure does not keep the others from running.
    failed=0
    while read -r command; do
        began=$(date +%s)
        if sh -c "$command" </dev/null; then result=good; else result=BAD failed=1; fi
        echo "${command#/programs/}: $result after $(($(date +%s) - began)) s"
    done </commands
    pulsar dev down --dir $dir >/dev/null && [ $failed = 0 ]
}
if check; then echo "all is well"; else tail -n 20 $dir/state/n1/data/pulsard.log; fi
poweroff -f
