#!/bin/bash
# Three engines of Docker share volumes, first alone and then as a swarm. systemd runs the driver, from the package.
. "$(dirname "$0")/engines.sh"
# Counts its starts, and logs whether each write works.
WRITER='echo >>/data/starts-$0; sync /data/starts-$0; exec 3>>/data/$0
    while :; do if echo x >&3; then echo ok; else echo failed; fi 2>/dev/null; usleep 200000; done'

docker() { on "$1" /opt/engines/bin/docker "${@:2}"; }
run() { docker "$1" run --pull never --network none "${@:2}"; }
once() { run "$1" --rm -v "$2:/data" $IMAGE sh -ec "$3"; }
# writer NODE NAME VOLUME
writer() { run "$1" -d --init=false --restart always --stop-timeout 0 --name "$2" -v "$3:/data" $IMAGE sh -c "$WRITER" "$2" >/dev/null; writes "$1" "$2"; }
writes() { await 90 says '^ok' docker "$1" logs --since 1s --tail 1 "$2"; }
restarts() { says "^$3\$" docker "$1" inspect -f '{{.RestartCount}}' "$2"; }
driver_of() { on "$1" systemctl show --value -p MainPID pulsar-volumes; }
has_new_driver() { [[ $(driver_of "$1") != @(0|$2) ]]; }

engine_up() {
    run_unit "$1" docker dockerd --bridge none --iptables=false --ip-forward=false --ip-masq=false --userland-proxy=false \
        --oom-score-adjust 0 --storage-driver vfs --exec-opt native.cgroupdriver=cgroupfs
    await 60 docker "$1" load -qi /image.tar
}

sharing() {
    says '^0$' driver_of 1
    says 'runs on n1, n2 and n3' on 1 pulsar docker enable
    docker 1 volume create -d pulsar -o size=32M -o exclusive=false shared >/dev/null
    says shared docker 2 volume ls
    writer 1 one shared
    once 2 shared 'test -s /data/one'
    says quota once 2 shared 'dd if=/dev/zero of=/data/big bs=1M count=40 || rm /data/big'
    says 'in use on another node: n1' docker 2 volume rm shared
    docker 2 volume prune -f >/dev/null
    # `docker cp` unmounts in the name of the container.
    docker 1 cp one:/data/one /var/tmp/copy
    says 'in use on another node: n1' docker 2 volume rm shared
}

upgrade() {
    local driver
    driver=$(driver_of 1)
    on 1 dpkg --force-depends --install /pulsar.deb >/dev/null 2>&1
    await 30 has_new_driver 1 "$driver"
    writes 1 one
    restarts 1 one 0
    fails says failed docker 1 logs one
}

healing() {
    docker 1 volume create -d pulsar -o restart=false spared >/dev/null
    writer 1 two spared
    on 1 systemctl stop pulsard
    # Docker must not take the name for that of a new local volume.
    fails once 1 shared true
    says 'pulsar +shared' docker 1 volume ls
    on 1 systemctl start pulsard
    await 60 restarts 1 one 1
    writes 1 one
    await 30 says 'on n1, the users of spared get errors' on 2 pulsar status
    restarts 1 two 0
    docker 1 rm -f two >/dev/null
    # A crash that loses nothing restarts no container.
    on 1 touch /run/pulsar/control.hold
    sleep 1
    writes 1 one
    on 1 systemctl kill --kill-whom main -s KILL pulsard
    on 1 rm -f /run/pulsar/control.hold
    await 60 restarts 1 one 2
    writes 1 one
    says 'killed the container .* shared, because it has lost data' on 1 pulsar events
    docker 1 rm -f one >/dev/null
    docker 2 volume rm shared spared >/dev/null
}

exclusion() {
    docker 1 volume create -d pulsar -o exclusive=true db >/dev/null
    writer 1 first db
    says 'in use on another node: n1' once 2 db true
    cut_off 1
    sleep 8
    reconnect 1
    writes 1 first
    restarts 1 first 0
    cut_off 1
    await 60 once 2 db true
    writer 2 second db
    reconnect 1
    await 60 says 'on n1, .* db is in use on another node: n2' on 3 pulsar status
    fails docker 1 exec first touch /data/intruder
    docker 2 rm -f second >/dev/null
    await 60 restarts 1 first 1
    writes 1 first
}

# The container comes back by itself, and only with its volume.
boot_again() {
    on 1 ln -s /usr/lib/systemd/system/pulsar-volumes.service /etc/systemd/system/machine.target.wants/
    says enabled on 1 systemctl is-enabled pulsar-volumes
    on 1 sync
    power_cycle 1 true
    writes 1 first
    docker 1 exec first test -s /data/second
    docker 1 rm -f first >/dev/null
}

# After a power failure, one machine boots long before the others.
booting_alone() {
    local node
    writer 1 first db
    run 1 -d --restart unless-stopped --stop-timeout 0 --name stopped -v db:/data $IMAGE >/dev/null
    docker 1 stop stopped >/dev/null
    docker 2 volume create -d pulsar unseen >/dev/null
    await 30 grep -q unseen root1/var/lib/pulsar/docker-names
    for node in 2 3; do cut_off $node; done
    power_cycle 1 true

    await 120 says 'Pulsar is not ready' docker 1 inspect -f '{{.State.Error}}' first
    says 'Pulsar is not ready' once 1 unseen true
    fails says local docker 1 volume ls
    for node in 2 3; do reconnect $node; done
    writes 1 first
    says false docker 1 inspect -f '{{.State.Running}}' stopped
    docker 1 rm -f first stopped >/dev/null

    docker 2 volume rm db >/dev/null
    on 3 pulsar volume undelete db
    once 1 db 'test -s /data/second'
}

swarm() {
    docker 1 swarm init --advertise-addr 10.88.0.1 --default-addr-pool 10.88.128.0/17 >/dev/null
    docker 2 swarm join --token "$(docker 1 swarm join-token -q worker)" 10.88.0.1:2377 >/dev/null
    docker 1 service create -d --no-resolve-image --mode global --network host --name site --stop-grace-period 0s \
        --mount type=volume,src=site,dst=/data,volume-driver=pulsar,volume-opt=size=32M $IMAGE sh -c 'mktemp -p /data; sleep inf' >/dev/null
    await 90 says '^2$' on 3 sh -c 'ls "$(pulsar volume path site)" | wc -l'
    says 'containers on n1 and n2' on 3 pulsar docker disable
    docker 1 service rm site >/dev/null
}

later_node() {
    make_machine 4
    power_on 4
    install_pulsar 4 >/dev/null
    on 4 pulsar join "$(on 1 pulsar token)" --name n4 --listen 10.88.0.4 --start >/dev/null
    await 30 says 'docker runs on n1, n2, n3, n4' on 1 pulsar status
    on 4 sh -ec 'mkdir -p /srv; echo "pulsar.volumes:/volumes/db/data /srv pulsarfs _netdev,ro 0 0" >/etc/fstab
        systemctl daemon-reload; mount -a; mount -a; test -s /srv/first; test "$(findmnt -n /srv | wc -l)" = 1; umount /srv'
}

ending() {
    await 60 on 3 pulsar docker disable
    for node in 1 2 3 4; do
        await 30 says '^0$' driver_of $node
        await 30 fails on $node test -e /etc/systemd/system/multi-user.target.wants/pulsar-volumes.service
    done
    on 4 dpkg --force-depends --remove pulsarfs >/dev/null
    says '^db ' on 1 pulsar volume list
}

all() {
    local step
    engine_up 1
    engine_up 2
    for step in sharing upgrade healing exclusion boot_again booting_alone swarm later_node ending; do
        $step
        echo "passed: $step"
    done
}

main "$@"
