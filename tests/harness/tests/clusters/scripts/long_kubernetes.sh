#!/bin/bash
# Tests the driver under a real Kubernetes. Each part is a function below, and leaves no pod or claim.
# Usage: [ROUNDS=20] [CLAIM_COUNT=1000] [VICTIMS="driver machine"] long_kubernetes.sh PULSAR PART…, as root in an empty directory
. "$(dirname "$0")/kubernetes.sh"
WRITER='while :; do if echo x >>/data/$POD; then echo ok; else echo failed; fi 2>/dev/null; usleep 200000; done'
CLASSES=/apis/storage.k8s.io/v1/storageclasses SNAPSHOT_API=/apis/snapshot.storage.k8s.io/v1
TOP=/run/pulsar/volumes/mounts/pulsar.volumes/volumes

writes() { says '^ok' api "$PODS/$1/log?sinceSeconds=1&tailLines=1"; }
never_failed() { says '^ok' api "$PODS/$1/log" && fails says failed api "$PODS/$1/log" && restarted "$1" 0; }
driver_pid() { on "$1" systemctl show --value -p MainPID pulsar-volumes; }
is_whole() { on 1 pulsar losses ack --yes && on 1 pulsar status -x; }
purge_removed() { on 1 sh -c 'pulsar volume list --json | jq -r ".removed[].id" | xargs -rn1 pulsar volume purge --yes' >/dev/null; }
has_volumes() { purge_removed; says "^$1\$" on 1 sh -c "pulsar volume list >/dev/null && find $TOP -mindepth 1 -maxdepth 1 -type d | wc -l"; }
has_snapshots() { says "^$1\$" on 1 sh -c "ls $TOP/../.snapshots | wc -l"; }
# This namespace has none of a machine's mounts.
nothing_is_bare() { says '^$' find root[12]/var/lib/kubelet/pods -path '*/kubernetes.io~csi/*/mount/*'; }
class() { post $CLASSES "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: $1}, provisioner: pulsarfs, $2}"; }

clean_up() {
    api $PODS -X DELETE >/dev/null
    # The API server ends each request after a minute, which may be too short for 1,000 claims.
    await 600 api $CLAIMS -X DELETE >/dev/null
    await 900 is "$VOLUMES?limit=1" '.items | length' 0
    await 150 has_volumes 0
    await 150 has_snapshots 0
}

basics() {
    kubelets_up
    claim shared ReadWriteMany 64Mi; claim own ReadWriteOnce 64Mi; claim sole ReadWriteOncePod 1Mi
    pod a 1 shared; pod b 2 shared; pod reader 2 shared '' 'readOnly: true'; pod sub 1 shared "$WRITER" 'subPath: inner'
    pod user 1 own '' '' 'securityContext: {runAsUser: 1000, fsGroup: 2000}'; pod alone 2 sole
    running a b reader sub user alone
    says 'default/own .* n1 \(exclusive\)' on 3 pulsar volume list

    : Two nodes append to one file.
    local append='for i in $(seq 300); do echo $POD$i >>/data/log; done'
    in_pod a "$append" &
    in_pod b "$append"
    wait $!
    says '^600$' in_pod a 'sort -u /data/log | wc -l'

    : The size is a limit, which grows in use.
    says quota in_pod a 'dd if=/dev/zero of=/data/big bs=1M count=80 || rm /data/big'
    amend $CLAIMS/shared '{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}'
    await 30 is $CLAIMS/shared .status.capacity.storage 128Mi
    says 131072 in_pod b 'df /data'
    await 90 says 'stats_inodes\{.*shared"\} 32768' api /api/v1/nodes/n1/proxy/metrics

    : Mounts have their options.
    says Read-only in_pod reader 'touch /data/new'
    in_pod b 'test -s /data/inner/sub'
    says '^2000$' in_pod user 'mkdir /data/dir; touch /data/dir/file; stat -c %g /data/dir/file'

    : A second pod with the same group changes no inode. ReadWriteOnce admits it only on the same node.
    local times='find /data -exec stat -c "%n %z" {} +' before
    before=$(in_pod user "$times")
    pod again 1 own '' '' 'securityContext: {runAsUser: 1001, fsGroup: 2000}'; pod stranger 2 own
    running again
    [ "$(in_pod again "$times")" = "$before" ]
    has_event stranger 'in use on another node: n1'

    : A clone, a snapshot and any directory serve as volumes.
    claim copy ReadWriteMany 128Mi 'dataSource: {kind: PersistentVolumeClaim, name: shared}'; bound copy
    on 1 pulsar snapshot create pulsar.volumes monday
    in_pod a 'rm /data/log'
    on 1 sh -c 'mkdir /mnt/media; seq 600 >/mnt/media/log'
    local name handle
    for name in past="$(volume_of shared)@monday" media=data:/media; do
        handle=${name#*=} name=${name%%=*}
        post $VOLUMES "{apiVersion: v1, kind: PersistentVolume, metadata: {name: $name}, spec: {capacity: {storage: 1Gi},
            accessModes: [ReadOnlyMany], storageClassName: pulsar, csi: {driver: pulsarfs, volumeHandle: '$handle'}}}"
        claim "$name" ReadOnlyMany 1Gi "volumeName: $name"
    done
    for name in copy past media; do pod $name 2 $name; done
    for name in copy past media; do running $name; says '^600 ' in_pod $name 'wc -l /data/log'; done
    says Read-only in_pod media 'touch /data/new'
    delete $PODS/{past,media} $CLAIMS/{past,media} $VOLUMES/{past,media}
    on 1 sh -ec 'pulsar snapshot delete pulsar.volumes monday; rm /mnt/media/log; rmdir /mnt/media'

    : Events say why a claim waits, and the token has no other rights.
    claim block ReadWriteOnce 1Mi 'volumeMode: Block'
    has_event block 'no raw block volumes'
    for name in 'get secrets' 'list pods' 'delete persistentvolumeclaims'; do
        says '^no' kubectl auth can-i $name --as system:serviceaccount:kube-system:pulsar
    done
    says 'still use volumes' driver disable
}

# Kubernetes forgets all its volumes and the driver. It gets them back.
rebuild() {
    kubelets_up
    claim db ReadWriteOnce 10M; pod db 1 db 'echo kept >/data/file; sleep inf'; running db
    local volume; volume=$(volume_of db)
    delete $PODS/db
    # As with ssh, a shell reads the arguments again, and a pipe brings the input.
    echo 'cat | sh -c "kubectl $*"' >root1/etc/remote
    driver enable --kubectl 'sh /etc/remote'
    driver disable --kubectl 'sh /etc/remote'
    await 30 fails on 1 systemctl is-active pulsar-volumes
    is_gone $CLASSES/pulsar
    delete $CLAIMS/db "$VOLUMES/$volume"
    says 'the driver runs on n1 and n2' driver enable --default-class

    : A claim waits for the export, and one that is too large gets no empty volume.
    claim db ReadWriteOnce 20M; has_event db 'kubernetes export'
    driver export | kubectl apply -f -
    has_event db 'waits for this claim'
    delete $CLAIMS/db
    claim db ReadWriteOnce 10M; pod db 2 db; running db
    says kept in_pod db 'cat /data/file'
    amend "$VOLUMES/$volume" '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'

    : A deleted claim comes back.
    delete $PODS/db $CLAIMS/db
    await 60 is_gone "$VOLUMES/$volume"
    on 3 pulsar volume undelete default/db
    driver export --volume "$volume" | kubectl apply -f -
    claim db ReadWriteOnce 10M; pod db 1 db; running db
    says kept in_pod db 'cat /data/file'
    amend "$VOLUMES/$volume" '{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
}

redis() { kubectl exec redis-0 -- /engines/redis-cli -s /tmp/socket "$@"; }
node_of() { get "$PODS/$1" '.spec.nodeName[1:]'; }

# Redis saves only at its end.
stateful_set() {
    kubelets_up
    local node began sets=/apis/apps/v1/namespaces/default/statefulsets
    post $sets "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: redis}, spec: {selector: {matchLabels: {app: redis}},
        volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 64Mi}}}}],
        template: {metadata: {labels: {app: redis}}, spec: {hostNetwork: true, automountServiceAccountToken: false,
            volumes: [{name: usr, hostPath: {path: /usr}}, {name: engines, hostPath: {path: /opt/engines/bin}}],
            containers: [{name: main, image: '$IMAGE', imagePullPolicy: Never,
                command: [/engines/redis-server, --dir, /data, --port, '0', --unixsocket, /tmp/socket],
                volumeMounts: [{name: data, mountPath: /data}, {name: usr, mountPath: /usr, readOnly: true},
                    {name: engines, mountPath: /engines, readOnly: true}]}]}}}}"
    running redis-0
    await 30 says OK redis mset a 1 b 2 c 3
    node=$(node_of redis-0)

    : A stop of the driver signals no container. A shutdown does.
    on "$node" systemctl restart pulsar-volumes
    fails in_pod redis-0 'test -e /data/dump.rdb'
    began=$SECONDS
    on "$node" systemctl poweroff || true
    await 200 is_off "$node"
    echo "the shutdown took $((SECONDS - began)) s"
    power_on "$node"
    await 180 says '^3$' redis dbsize
    await 90 is_whole

    : The pod leaves a dead machine.
    kubelets_up
    driver enable --fail-over
    began=$SECONDS
    power_cycle "$node" fails_over
    await 90 is_whole
    says 'no longer fail over' driver enable
    says '^no' kubectl auth can-i delete pods --as system:serviceaccount:kube-system:pulsar
    delete $sets/redis
}

fails_over() {
    await 90 says "^$((3 - node))\$" node_of redis-0
    await 90 says '^3$' redis dbsize
    echo "the fail-over took $((SECONDS - began)) s"
    ((SECONDS - began <= 90))
}

# A container whose bind is gone does not start again.
unmounting() {
    kubelets_up
    claim db ReadWriteOnce 8Mi; pod db 1 db 'touch /data/file; until rm /tmp/end; do sleep 1; done'; running db
    on 1 sh -ec 'umount /var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/*/mount; touch /var/tmp/end'
    has_event db 'transport endpoint is not connected'
    nothing_is_bare
}

# csi METHOD [FIELDS]
csi() {
    on 1 /opt/engines/bin/grpcurl -plaintext -import-path /etc -proto csi.proto -d "{${2:-}}" \
        unix:///var/lib/kubelet/plugins_registry/pulsarfs.sock "csi.v1.$1"
}

foreign_client() {
    local target='"/var/tmp/pods/1/volumes/kubernetes.io~csi/v/mount"' volume='"volume_id": "plain"'
    local how='"volume_capability": {"mount": {}, "access_mode": {"mode": 5}}, "target_path": '$target
    cp "$(dirname "$0")/csi.proto" root1/etc
    says '"name": "pulsarfs"' csi Identity/GetPluginInfo
    says '"type": 2' csi Identity/GetPluginCapabilities
    csi Identity/Probe
    says Unimplemented csi Node/NodeStageVolume
    says NotFound csi Node/NodePublishVolume "$volume, $how"

    on 1 pulsar volume create plain --size 2M
    csi Node/NodePublishVolume "$volume, $how"
    says AlreadyExists csi Node/NodePublishVolume "\"volume_id\": \"data:/\", $how"
    says 2097152 csi Node/NodeGetVolumeStats "$volume, \"path\": $target"
    says NotFound csi Node/NodeGetVolumeStats "$volume, \"path\": \"/none\""
    says InvalidArgument csi Node/NodeUnpublishVolume "\"path\": $target"
    csi Node/NodeUnpublishVolume "$volume, \"path\": $target"
    on 1 pulsar volume remove plain --yes
}

healing() {
    kubelets_up
    class manual 'parameters: {restart: "false"}'
    claim shared ReadWriteMany 64Mi; claim own ReadWriteOnce 64Mi; claim manual ReadWriteMany 8Mi 'storageClassName: manual'
    pod old 1 own "$WRITER"; pod plain 1 shared "$WRITER"; pod sub 1 shared "$WRITER" 'subPath: inner'; pod manual 1 manual
    running old plain sub manual

    : Restarts of the daemon and of the driver, and a cut of 8 s, disturb no pod.
    on 1 pulsar restart
    on 1 systemctl kill -s KILL pulsar-volumes
    await 60 is_whole
    cut_off 1; sleep 8; reconnect 1
    await 60 is_whole
    sleep 5
    local name
    for name in old plain sub; do await 30 writes $name; never_failed $name; done

    : Pods write again after a crash of the daemon, and after a stop.
    on 1 systemctl kill -s KILL --kill-whom main pulsard
    await 60 is_whole
    for name in plain sub; do await 90 writes $name; done
    on 1 pulsar stop; on 1 systemctl start pulsard
    for name in plain sub; do await 180 writes $name; has_event $name 'Pulsar has restarted a container'; done
    restarted manual 0
    delete $PODS/{manual,plain,sub} $CLASSES/manual
    nothing_is_bare

    : After a cut, the other node gets the volume. The old pod never writes again.
    delete $PODS/old; pod old 1 own; running old
    pod new 2 own; has_event new 'in use on another node'
    cut_off 1; running new; reconnect 1
    await 60 on 1 ls /mnt
    fails in_pod old 'touch /data/again'
    fails in_pod new 'test -e /data/again'

    : The tenancy outlives the driver.
    delete $PODS/old
    on 2 systemctl kill -s STOP pulsar-volumes
    pod third 1 own; has_event third 'in use on another node: n2'
    on 2 systemctl kill -s KILL pulsar-volumes
    sleep 10
    is $PODS/third .status.phase Pending
    delete $PODS/new
    running third
}

refusals() {
    kubelets_up
    claim shared ReadWriteMany 8Mi; claim link ReadWriteMany 8Mi; bound link
    pod gone 1 shared; pod loop 1 shared 'touch /data/$RANDOM; sleep 2'; running gone

    : A link in the place of the data leads nowhere.
    on 2 sh -ec 'data=$(pulsar volume path default/link); rmdir $data; ln -s /etc $data'
    pod link 1 link; has_event link 'leads through a link'

    : Without the daemon, a pod can end, and none starts.
    on 1 pulsar stop
    delete $PODS/gone
    pod early 1 shared 'touch /data/early; sleep inf'; has_event early 'pulsard'
    sleep 15
    is $PODS/early .status.phase Pending
    nothing_is_bare
    on 1 systemctl start pulsard
    running early
    nothing_is_bare
}

upgrade() {
    kubelets_up
    claim shared ReadWriteMany 64Mi; claim own ReadWriteOnce 64Mi
    pod one 1 own "$WRITER"; pod two 2 shared "$WRITER"; pod sub 1 shared "$WRITER" 'subPath: inner'; running one two sub
    local node name
    for node in 1 2 3; do
        install_pulsar $node >/dev/null
        await 60 is_whole
        await 30 says '^/usr/sbin/pulsar$' eval 'on $node readlink "/proc/$(driver_pid $node)/exe"'
    done
    pod later 2 shared "$WRITER"; running later
    for name in one two sub later; do await 30 writes $name; never_failed $name; done
}

# Each pod keeps one connection, and notes each commit on its own machine.
sqlite() {
    kubelets_up
    local round node=1 script='{
        echo "pragma journal_mode = wal; pragma synchronous = full; create table if not exists t (id text primary key);"
        while usleep 100000; do id=$POD-$(cat /proc/sys/kernel/random/uuid); echo "insert into t values (\"$id\"); select \"$id\";"; done
    } | sqlite3 -bail /data/db >>/tmp/commits'
    has_committed() { says '^([5-9]|[0-9]{2,})$' grep -c "^db$1-" "root$node/var/tmp/commits"; }
    claim db ReadWriteOnce 64Mi; pod db0 $node db "$script"
    await 120 has_committed 0
    for round in $(seq "${ROUNDS:-20}"); do
        pod "db$round" $((3 - node)) db "$script"; has_event "db$round" 'in use on another node'
        cut_off $node
        node=$((3 - node))
        await 180 has_committed "$round"
        reconnect $((3 - node))
        # The old pod gets time to write beside its successor.
        await 60 on $((3 - node)) ls /mnt
        sleep 2
        delete "$PODS/db$((round - 1))"
        await 60 is_whole
    done
    delete "$PODS/db$round"
    pod check 1 db; running check
    says '^ok$' in_pod check 'sqlite3 /data/db "pragma integrity_check"'
    in_pod check 'sqlite3 /data/db "select id from t"' | sort >found
    grep -h ^db root[12]/var/tmp/commits | sort >told
    echo "$(wc -l <told) commits in $round cuts"
    says '^$' comm -23 told found
}

many() {
    local number count=${CLAIM_COUNT:-1000}
    for number in $(seq "$count"); do claim "c$number" ReadWriteOnce 1Mi; done
    # Each wait has its own time limit, so a busy computer only needs to make progress.
    for number in $(seq 1 25 "$count"); do bound "c$number"; done
    await 120 is $CLAIMS '[.items[] | select(.status.phase == "Bound")] | length' "$count"
    has_volumes "$count"
}

# Only the node with the controller has a watch.
controller() {
    local node
    for node in 1 2; do on $node ss -Htnp state established dst $SERVER | grep -c pulsar | grep -qx '[2-9]' && echo $node && return; done
    return 1
}

# interrupt COMMAND…: kills the controller's driver or machine when the task for this command reaches a step. A step is an `fsync`,
# or a request to Kubernetes, which begins with two calls of `ioctl`. Each task has a thread, and strace counts for each thread.
# Other threads copy a clone's files from its snapshot, and empty the trash. Their steps are the calls of `fchown` and `unlinkat`.
interrupt() {
    local node pid tracer
    await 90 controller
    node=$(controller) pid=$(driver_pid "$node")
    : >attached
    on "$node" strace -f -o /var/tmp/trace -e "trace=$call" -e "inject=$call:signal=STOP:when=$step" -p "$pid" 2>attached &
    tracer=$!
    await 30 grep -q attached attached
    "$@"
    await 5 grep -q SIGSTOP "root$node/var/tmp/trace" || has_more_steps=
    if [ "$victim" = driver ]; then on "$node" sh -c "kill -KILL $pid"; else power_cycle "$node"; fi
    wait $tracer || true
    await 90 is_whole
}

has_file() { says '^1000$' on 3 sh -c "wc -l <\$(pulsar volume path default/$1)/file"; }
forget() { local volume; volume=pvc-$(get "$CLAIMS/$1" .metadata.uid); "${@:2}" delete "$CLAIMS/$1"; await 120 is_gone "$VOLUMES/$volume"; }

creation() { interrupt claim new ReadWriteOnce 8Mi; bound new; forget new; }
clone() { interrupt claim new ReadWriteOnce 8Mi 'dataSource: {kind: PersistentVolumeClaim, name: source}'; bound new; has_file new; forget new; }
deletion() { claim new ReadWriteOnce 8Mi; bound new; forget new interrupt; }

interruptions() {
    local victim work call step has_more_steps kills before
    local -A calls=([creation]='fsync ioctl' [clone]='fsync ioctl fchown' [deletion]='fsync ioctl unlinkat')
    # The controller then empties the trash itself.
    on 1 pulsar volume retention 0
    claim source ReadWriteOnce 8Mi; bound source
    on 1 sh -ec 'cd "$(pulsar volume path default/source)"; seq 1000 >file; sync file'
    for victim in ${VICTIMS:-driver machine}; do
        for work in creation clone deletion; do
            kills=0
            for call in ${calls[$work]}; do
                step=1 has_more_steps=1 before=$kills
                while [ "$has_more_steps" ]; do
                    $work
                    kills=$((kills + has_more_steps)) step=$((step + 1))
                    [ $call != ioctl ] || step=$((step + 1))
                done
                # A call that the driver no longer makes would test nothing.
                ((kills > before))
            done
            echo "$work: killed the $victim at $kills steps"
            ((kills >= 3))
        done
        await 150 has_volumes 1
        has_file source
    done
}

# snapshot NAME CLAIM: does what the snapshot controller would do.
snapshot() {
    local own=$SNAPSHOT_API/namespaces/default/volumesnapshots head="apiVersion: snapshot.storage.k8s.io/v1, metadata: {name: $1}"
    post $own "{$head, kind: VolumeSnapshot, spec: {source: {persistentVolumeClaimName: $2}}}"
    post $SNAPSHOT_API/volumesnapshotcontents "{$head, kind: VolumeSnapshotContent, spec: {driver: pulsarfs, deletionPolicy: Delete,
        source: {volumeHandle: $(volume_of "$2")}, volumeSnapshotRef: {namespace: default, name: $1, uid: $(get "$own/$1" .metadata.uid)}}}"
    await 60 is "$SNAPSHOT_API/volumesnapshotcontents/$1" .status.readyToUse true
    amend "$own/$1/status" "{\"status\": {\"boundVolumeSnapshotContentName\": \"$1\", \"readyToUse\": true}}"
}

snapshots() {
    kubelets_up
    local type name scope source='dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}'
    for type in VolumeSnapshot:volumesnapshots:Namespaced VolumeSnapshot{Content:volumesnapshotcontents,Class:volumesnapshotclasses}:Cluster; do
        IFS=: read -r type name scope <<<"$type"
        post /apis/apiextensions.k8s.io/v1/customresourcedefinitions "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition,
            metadata: {name: $name.snapshot.storage.k8s.io, annotations: {api-approved.kubernetes.io: unapproved}},
            spec: {group: snapshot.storage.k8s.io, scope: $scope, names: {kind: $type, plural: $name}, versions: [{name: v1, served: true,
                storage: true, subresources: {status: {}}, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}"
        await 30 api "$SNAPSHOT_API/$name"
    done
    says VolumeSnapshots driver enable
    claim db ReadWriteOnce 8Mi; pod db 1 db; running db
    in_pod db 'echo early >/data/file'
    snapshot monday db
    says "/volumes/$(volume_of db)/data\$" on 1 pulsar snapshot list pulsar.volumes
    in_pod db 'echo late >/data/file'
    claim copy ReadWriteOnce 8Mi "$source"; claim view ReadOnlyMany 8Mi "$source"; pod copy 2 copy; pod view 2 view
    running copy view
    says '^early' in_pod copy 'cat /data/file; touch /data/new'
    has_volumes 2

    : The snapshot outlives its volume.
    delete $PODS/db $CLAIMS/db; await 150 has_volumes 1
    claim again ReadWriteOnce 8Mi "$source"; pod again 1 again; running again
    says '^early' in_pod again 'cat /data/file'

    : The snapshot stays for its last user.
    amend $SNAPSHOT_API/volumesnapshotcontents/monday '{"metadata": {"annotations": {"snapshot.storage.kubernetes.io/volumesnapshot-being-deleted": "yes"}}}'
    delete $SNAPSHOT_API/{volumesnapshotcontents,namespaces/default/volumesnapshots}/monday
    says '^early' in_pod view 'cat /data/file'
}

all() {
    local part
    control_plane_up
    # The controller runs only on machines with this directory.
    mkdir -p root{1,2}/var/lib/kubelet/plugins_registry
    says 'the driver runs on n1 and n2' driver enable --default-class
    for part; do
        "$part"
        clean_up
        echo "$part: right"
    done
}

main "$@"
