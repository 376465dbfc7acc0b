# Lets the machines of machines.sh run containers. `tests/fetch.sh engines DIR` gets the programs, and ENGINES names that directory.
#
# A kubelet or an engine would change settings of the whole computer. These guards prevent that:
# - A machine has its own root, and cannot write to this computer's files, to /sys, or to /proc/sys outside its own network.
# - It cannot load modules, set the clock, or use the kernel's log.
# - Its network has no route, so it pulls no image.
# - Its control groups of version 1 lie below those of the caller, whose limits still hold.
export CALLERS_PATH=${CALLERS_PATH:-$PATH}
SOURCE=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../../../..")
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"
export ENGINES=${ENGINES:-$SOURCE/target/tools/engines}
IMAGE=localhost/busybox:1
# The kubelet refuses to start unless it reads these values.
SYSCTLS="vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000"

# await SECONDS COMMAND…
await() {
    local end=$((SECONDS + $1))
    while ((SECONDS < end)); do "${@:2}" >/dev/null 2>&1 && return; sleep 0.5; done
    echo "TIME LIMIT: $*" >&2
    "${@:2}"
}
# says PATTERN COMMAND…: looks at both outputs, and ignores the exit code.
says() {
    local text
    text=$("${@:2}" 2>&1) || true
    grep -qE -- "$1" <<<"$text" || { echo "'${*:2}' does not say '$1', but: $(tail -c 2000 <<<"$text")" >&2; return 1; }
}
# Unlike `!`, this ends a script under `set -e`.
fails() { ! "$@" 2>/dev/null; }
cut_off() { ip link set "n$1" nomaster; }
reconnect() { ip link set "n$1" master switch; }
power_cycle() { echo 1 >"$group/$1/cgroup.kill"; soon is_off "$1"; "${@:2}"; power_on "$1"; }

hierarchies() { sed -n 's/^[1-9][0-9]*:\([^:]*\):/\1 /p' /proc/self/cgroup; }

groups_of() {
    echo "$group/$1"
    hierarchies | while read -r kind path; do echo "/sys/fs/cgroup/${kind#name=}${path%/}/${group##*/}/$1"; done
}

mount_more() {
    local kind pair
    if [ -z "$(hierarchies)" ]; then
        mount -t cgroup2 none sys/fs/cgroup
    else
        mount -t tmpfs -o mode=755 none sys/fs/cgroup
        mount --mkdir -t cgroup2 none sys/fs/cgroup/unified
        hierarchies | while read -r kind _; do mount --mkdir -t cgroup -o "${kind/name=/none,name=}" none "sys/fs/cgroup/${kind#name=}"; done
    fi
    mount -t proc none old
    mount --bind old/sys/net proc/sys/net
    umount old
    for pair in $SYSCTLS; do
        echo "${pair#*=}" >dev/value
        mount --bind dev/value "proc/sys/${pair%=*}"
        mv dev/value "dev/.${pair//\//.}"
    done
    ln -s null dev/kmsg
    mount --mkdir --bind -o ro "$ENGINES" opt/engines
}

# Writes image.tar, as `docker save` would. A container that mounts /usr can also run this computer's programs.
# Its command ends on SIGTERM, as the sandbox of a real pod does. Otherwise each shutdown would wait 90 s for it.
make_image() {
    mkdir -p image/root/{bin,tmp,usr}
    cp "$ENGINES/bin/busybox" image/root/bin
    image/root/bin/busybox --list | grep -vx busybox | xargs -I{} ln -s busybox image/root/bin/{}
    ln -s usr/lib usr/lib64 image/root
    tar -C image/root -cf image/layer.tar .
    jq -n --arg layer "sha256:$(sha256sum <image/layer.tar | head -c 64)" --arg cpu "$(dpkg --print-architecture)" \
        '{architecture: $cpu, os: "linux", config: {Cmd: ["sh", "-c", "trap exit TERM; sleep inf & wait"], Env: ["PATH=/bin:/usr/bin"]},
          rootfs: {type: "layers", diff_ids: [$layer]}}' >image/config.json
    jq -n --arg name $IMAGE '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >image/manifest.json
    tar -C image -cf image.tar manifest.json config.json layer.tar
}

prepare() {
    local dir
    [ -x "$ENGINES/bin/grpcurl" ] || PATH=$CALLERS_PATH "$SOURCE/tests/fetch.sh" engines "$(dirname "$ENGINES")"
    groups_of . | while read -r dir; do
        mkdir -p "$dir"
        # On a busy computer, all machines together would get the time of one process.
        [ ! -e "$dir/cpu.shares" ] || echo 4096 >"$dir/cpu.shares"
        [ -e "$dir/cgroup.clone_children" ] && [ -e "$dir/cpuset.cpus" ] || continue
        cat "$dir/../cpuset.cpus" >"$dir/cpuset.cpus"
        cat "$dir/../cpuset.mems" >"$dir/cpuset.mems"
        echo 1 >"$dir/cgroup.clone_children"
    done
    [ -n "$(hierarchies)" ] || echo +cpu +cpuset +memory +pids >"$group/cgroup.subtree_control"
    make_image
    mv "$(PATH=$CALLERS_PATH DPKG_DEB_COMPRESSOR_TYPE=none "$SOURCE/packaging/debian/build" "$pulsar" .)" pulsar.deb
}

# The machines get the package, as users do.
install_pulsar() {
    mkdir -p "root$1"/var/lib/dpkg/{info,updates}
    ln -f image.tar pulsar.deb "root$1"
    on "$1" sh -c 'rm -f /usr/sbin/policy-rc.d; dpkg --force-depends --install /pulsar.deb 2>&1'
}

# run_unit MACHINE NAME COMMAND…: runs one of the fetched programs, now and after each boot.
run_unit() {
    cat >"root$1/etc/systemd/system/$2.service" <<END
[Unit]
StartLimitIntervalSec=600
[Service]
Environment=PATH=/opt/engines/bin:/usr/sbin:/usr/bin
# systemd does this at boot, except in a container.
ExecStartPre=mount --make-rshared /
ExecStart=/opt/engines/bin/${*:3}
Restart=always
RestartSec=1
Delegate=yes
KillMode=process
[Install]
WantedBy=machine.target
END
    on "$1" systemctl enable --quiet --now "$2"
}
