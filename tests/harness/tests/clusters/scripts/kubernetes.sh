# Runs Kubernetes on the machines of engines.sh. A fourth machine without Pulsar has the control plane, so any node may fail.
. "$(dirname "${BASH_SOURCE[0]}")/engines.sh"
SERVER=10.88.0.4
PODS=/api/v1/namespaces/default/pods CLAIMS=/api/v1/namespaces/default/persistentvolumeclaims VOLUMES=/api/v1/persistentvolumes

kubectl() { env -i HOME="$PWD" "$ENGINES/bin/kubectl" --kubeconfig admin.conf "$@"; }
# api PATH [OPTION…]: takes a tenth of the time of kubectl.
api() { curl -q -sS --fail-with-body --noproxy '*' -m 60 --cacert ca.crt -H "Authorization: Bearer $(<token)" "${@:2}" "https://$SERVER:6443$1"; }
get() { api "$1" | jq -r "$2"; }
is() { says "^$3\$" get "$1" "$2"; }
is_gone() { says '"code": ?404' api "$1"; }
post() { says '"uid"' api "$1" -H 'Content-Type: application/yaml' --data-binary "$2"; }
amend() { says '"uid"' api "$1" -X PATCH -H 'Content-Type: application/merge-patch+json' --data-binary "$2"; }
delete() {
    local path
    for path; do api "$path" -X DELETE >/dev/null; done
    for path; do await 120 is_gone "$path"; done
}
# has_event OBJECT PATTERN
has_event() { await 90 says "$2" get "/api/v1/events?fieldSelector=involvedObject.name=$1" '.items[].message'; }

# claim NAME MODE SIZE [MORE]
claim() {
    post $CLAIMS "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
        spec: {accessModes: [$2], resources: {requests: {storage: $3}}, ${4:-}}}"
}
bound() { local name; for name; do await 120 is "$CLAIMS/$name" .status.phase Bound; done; }
volume_of() { get "$CLAIMS/$1" .spec.volumeName; }

# pod NAME NODE CLAIM [SCRIPT [MOUNT_FIELDS [POD_FIELDS]]]: the volume is at /data, and the machine's /var/tmp at /tmp.
pod() {
    post $PODS "{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {
        nodeSelector: {kubernetes.io/hostname: n$2}, hostNetwork: true, automountServiceAccountToken: false, terminationGracePeriodSeconds: 1,
        volumes: [{name: data, persistentVolumeClaim: {claimName: $3}}, {name: usr, hostPath: {path: /usr}}, {name: tmp, hostPath: {path: /var/tmp}}],
        containers: [{name: main, image: '$IMAGE', imagePullPolicy: Never, env: [{name: POD, value: $1}],
            command: [sh, -c, $(jq -n --arg script "${4:-sleep inf}" '$script')],
            volumeMounts: [{name: data, mountPath: /data, ${5:-}}, {name: usr, mountPath: /usr, readOnly: true}, {name: tmp, mountPath: /tmp}]}],
        ${6:-}}}"
}
# Tells whether a pod waits for the driver or for Kubernetes itself.
show_obstacles() {
    get '/api/v1/events?fieldSelector=type=Warning' '.items[] | "\(.involvedObject.name): \(.message)"'
    get $CLAIMS '.items[] | "claim \(.metadata.name): \(.status.phase)"'
}
running() {
    local name
    for name; do
        await 180 is "$PODS/$name" '.status.containerStatuses[0].ready' true || { show_obstacles >&2; return 1; }
    done
}
restarted() { is "$PODS/$1" '.status.containerStatuses[0].restartCount' "$2"; }
in_pod() { kubectl exec "$1" -- sh -ec "$2"; }

control_plane_up() {
    local name node
    for name in ca server; do openssl ecparam -genkey -noout -name prime256v1 -out $name.key; done
    openssl req -x509 -subj /CN=authority -key ca.key -out ca.crt
    openssl req -x509 -subj /CN=server -key server.key -out server.crt -CA ca.crt -CAkey ca.key \
        -addext "subjectAltName=IP:$SERVER" -addext basicConstraints=CA:FALSE
    openssl rand -hex 16 >token
    echo "$(<token),admin,admin,system:masters" >users.csv
    jq -n --arg server "https://$SERVER:6443" --arg ca "$(base64 -w0 ca.crt)" --arg token "$(<token)" \
        '{apiVersion: "v1", kind: "Config", "current-context": "test", contexts: [{name: "test", context: {cluster: "test", user: "admin"}}],
          clusters: [{name: "test", cluster: {server: $server, "certificate-authority-data": $ca}}], users: [{name: "admin", user: {token: $token}}]}' >admin.conf
    make_machine 4
    cp ca.crt server.crt server.key users.csv root4/etc
    for node in 1 2 3 4; do cp admin.conf "root$node/etc"; done
    power_on 4
    run_unit 4 etcd etcd --data-dir /run/etcd --unsafe-no-fsync --logger zap --log-level error
    run_unit 4 apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $SERVER --authorization-mode RBAC \
        --tls-cert-file /etc/server.crt --tls-private-key-file /etc/server.key --token-auth-file /etc/users.csv \
        --service-account-issuer test --service-account-key-file /etc/server.key --service-account-signing-key-file /etc/server.key \
        --service-cluster-ip-range 10.88.1.0/24 --kubelet-preferred-address-types InternalIP --delete-collection-workers 8
    await 120 api /readyz
    run_unit 4 controllers kube-controller-manager --kubeconfig /etc/admin.conf --leader-elect=false --secure-port 0 \
        --service-account-private-key-file /etc/server.key --root-ca-file /etc/ca.crt --flex-volume-plugin-dir /run/flex \
        --kube-api-qps 200 --kube-api-burst 200
    # The scheduler can try a pod again before its own cache has the bound claim, and then waits for an event that has already passed
    # (https://github.com/kubernetes/kubernetes/issues/93552). By default it looks again only after five minutes, when a test has failed.
    run_unit 4 scheduler kube-scheduler --kubeconfig /etc/admin.conf --leader-elect=false --secure-port 0 \
        --pod-max-in-unschedulable-pods-duration 5s
    await 120 api /api/v1/namespaces/default/serviceaccounts/default
}

# Pods use their machine's network, but a node is ready only with settings for another one.
kubelet_up() {
    mkdir -p "root$1/etc/cni/net.d"
    echo '{"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "loopback"}]}' >"root$1/etc/cni/net.d/none.conflist"
    : >"root$1/etc/resolv.conf"
    cat >"root$1/etc/containerd.toml" <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "$IMAGE"
disable_apparmor = true
restrict_oom_score_adj = true
END
    cat >"root$1/etc/kubelet.yaml" <<END
---
{apiVersion: kubelet.config.k8s.io/v1beta1, kind: KubeletConfiguration, containerRuntimeEndpoint: "unix:///run/containerd/containerd.sock",
 authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}, authorization: {mode: AlwaysAllow},
 protectKernelDefaults: true, makeIPTablesUtilChains: false, oomScoreAdj: 0, failSwapOn: false, failCgroupV1: false,
 cgroupDriver: cgroupfs, cgroupsPerQOS: false, enforceNodeAllocatable: [], evictionHard: {nodefs.available: 100Mi},
 imageGCHighThresholdPercent: 100, volumePluginDir: /run/flex, volumeStatsAggPeriod: 10s}
END
    run_unit "$1" containerd containerd --config /etc/containerd.toml --log-level warn
    await 60 on "$1" /opt/engines/bin/ctr -n k8s.io images import /image.tar
    run_unit "$1" kubelet kubelet --config /etc/kubelet.yaml --kubeconfig /etc/admin.conf --hostname-override "n$1" --node-ip "10.88.0.$1"
}

# Nodes 1 and 2 get kubelets. Tests of the controller need none.
kubelets_up() {
    local node
    for node in 1 2; do [ -e "root$node/etc/kubelet.yaml" ] || kubelet_up $node; done
    await 180 is '/api/v1/nodes?labelSelector=pulsarfs/node' '[.items[] | select(.spec.taints == null)] | length' 2
}

# driver VERB…: `pulsar kubernetes`, as an administrator runs it.
driver() { on 1 env PATH="$PATH:/opt/engines/bin" KUBECONFIG=/etc/admin.conf HOME=/var/tmp pulsar kubernetes "$@"; }
