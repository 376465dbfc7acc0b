#!/bin/bash
# Gets what only some tests need into a directory of its own: `fetch.sh WHAT DIR`. It installs nothing, and uses the mirrors that
# this machine has.
#
#   criu         DIR/bin/criu, with its libraries. The versions before 4.2.1 fail on recent kernels, so it comes from a newer suite
#   ceph-fuse    DIR/bin/ceph-fuse of Debian 13, with its libraries. That of Debian 12 has libfuse 2, which is slower
#   ganesha      DIR/ganesha, with NFS-Ganesha of Debian 13 and its libraries. `sbin` has a script that runs it
#   redis-tests  DIR/redis-tests, the test suite of Redis 7.0
#   kv-clients   DIR/kv-clients, the libraries of docs/reference/semantics.md, from PyPI and npm
#   engines      DIR/engines/bin, with containerd, Docker and BusyBox from Debian, and Kubernetes, Redis and grpcurl from conda-forge. It needs micromamba
#   kernels      DIR/linux-6.1.deb and DIR/linux-6.12.deb, the newest updates of the kernels of Debian 12 and 13
#   nfs          DIR/nfs, with the packages that this machine lacks for the kernel's NFS server and client
#   systemd      DIR/debian-trixie and DIR/debian-forky, the programs for booted machines with Debian 13 and with its testing suite
#   arm64        DIR/arm64, with BusyBox, SQLite and a kernel for that processor. Its pages have 16 KiB, as on a Raspberry Pi 5
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 criu|ceph-fuse|ganesha|redis-tests|kv-clients|engines|kernels|nfs|systemd|arm64 DIR" >&2; exit 2; }
mkdir -p "$2"
# A result appears by a rename, so an interruption leaves no half of it.
dir=$(realpath "$2")
work=$(mktemp -d "$dir/fetch.XXXX")
architecture=$(dpkg --print-architecture)
trap 'rm -rf "$work"' EXIT
# shellcheck disable=SC2016
mirror_of() { apt-get indextargets --format '$(REPO_URI)' "Label: $1" | sort -u | head -n 1; }
mirror=$(mirror_of Debian) security=

# from TYPE SUITE ARGUMENT...: runs apt-get on one suite, as if no package were installed. $security adds its updates.
from() {
    local keys='[signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]'
    mkdir -p "$work/lists/partial" "$work/archives/partial"
    touch "$work/status"
    echo "$1 $keys $mirror $2 main" >"$work/sources.list"
    [ -z "$security" ] || echo "$1 $keys $security $2-security main" >>"$work/sources.list"
    printf '%s;\n' "Dir::Etc::sourcelist \"$work/sources.list\"" 'Dir::Etc::sourceparts "-"' "Dir::State \"$work\"" \
        "Dir::State::status \"$work/status\"" "Dir::Cache \"$work\"" 'Acquire::Languages "none"' 'APT::Sandbox::User "root"' \
        "APT::Architecture \"$architecture\"" '#clear APT::Architectures' "APT::Architectures { \"$architecture\"; }" >"$work/apt.conf"
    (cd "$work" && apt-get -qq -c apt.conf update && apt-get -qq -y -c apt.conf --download-only "${@:3}") >/dev/null
}

# with_libraries SUITE PROGRAM FOLDER: makes a script in DIR/bin that runs a program from another suite's package of the same name.
# FOLDER has the program's private libraries, below the system's.
with_libraries() {
    local name=${2##*/}
    local libraries=$dir/$name/usr/lib/$(uname -m)-linux-gnu
    from deb "$1" install --no-install-recommends "$name"
    mkdir -p "$dir/bin" "$dir/$name"
    find "$work/archives" -name '*.deb' -exec dpkg-deb -x {} "$dir/$name" \;
    printf '#!/bin/sh\nexec %q --library-path %q %q "$@"\n' "$(find "$libraries" -name 'ld-linux*.so.?' | head -n 1)" \
        "$libraries:$libraries/$3" "$dir/$name$2" >"$dir/bin/$name"
    chmod +x "$dir/bin/$name"
}

case $1 in
    criu) with_libraries forky /usr/sbin/criu . ;;
    ceph-fuse) with_libraries trixie /usr/bin/ceph-fuse ceph ;;
    ganesha)
        from deb trixie install --no-install-recommends nfs-ganesha-vfs
        mkdir -p "$work/ganesha/sbin"
        find "$work/archives" -name '*.deb' -exec dpkg-deb -x {} "$work/ganesha" \;
        libraries=usr/lib/$(uname -m)-linux-gnu
        loader=$(cd "$work/ganesha" && find "$libraries" -name 'ld-linux*.so.?' | head -n 1)
        printf '#!/bin/sh\ncd %q\nexec %q --library-path %q usr/bin/ganesha.nfsd "$@"\n' "$dir/ganesha" "$loader" \
            "$dir/ganesha/$libraries:$dir/ganesha/$libraries/ganesha:$dir/ganesha/usr/lib/ganesha" >"$work/ganesha/sbin/ganesha.nfsd"
        chmod +x "$work/ganesha/sbin/ganesha.nfsd"
        rm -rf "$dir/ganesha"
        mv -T "$work/ganesha" "$dir/ganesha" ;;
    redis-tests)
        from deb-src bookworm source redis
        dpkg-source --no-check -x "$work"/redis_*.dsc "$work/redis" >/dev/null
        mkdir "$work/redis-tests"
        mv "$work/redis/tests" "$work/redis-tests"
        mv -T "$work/redis-tests" "$dir/redis-tests" ;;
    kv-clients)
        python3 -m pip install -q --target "$work/clients/python" redis==8.2.1 Django==5.2.20 django-redis==7.0.0 \
            Flask-Session==0.8.0 limits==5.8.0
        npm install --silent --ignore-scripts --prefix "$work/clients" redis@6.4.0 ioredis@6.2.0 connect-redis@9.0.0 \
            express-session@1.19.0 rate-limiter-flexible@11.7.1 redlock@4.2.0
        mv -T "$work/clients" "$dir/kv-clients" ;;
    engines)
        command -v micromamba >/dev/null || { echo "$0: Debian lacks Kubernetes; install micromamba, which gets it from conda-forge" >&2; exit 1; }
        from deb bookworm download containerd runc docker.io busybox-static
        for package in "$work"/*.deb; do dpkg-deb -x "$package" "$work/debian"; done
        micromamba create -q -y -p "$work/conda" -c conda-forge kubernetes-{server,node,client}=1.34 etcd grpcurl redis-server >/dev/null
        mkdir -p "$work/engines/bin"
        find "$work"/debian/{bin,usr/bin,usr/sbin} "$work"/conda/bin/{etcd,grpcurl,redis-{server,cli},kubectl,kubelet,kube-{apiserver,controller-manager,scheduler}} \
            -type f -exec mv -t "$work/engines/bin" {} +
        rm -rf "$dir/engines"
        mv -T "$work/engines" "$dir/engines" ;;
    kernels)
        architecture=amd64 security=$(mirror_of Debian-Security)
        [ -n "$security" ] || { echo "$0: apt knows no mirror of Debian's security updates; add one, and run 'apt-get update'" >&2; exit 1; }
        for release in bookworm:6.1 trixie:6.12; do
            from deb "${release%:*}" install --no-install-recommends linux-image-amd64
            mv "$work/archives/linux-image-${release#*:}".*.deb "$dir/linux-${release#*:}.deb"
        done ;;
    nfs)
        # The virtual machine runs this machine's programs, so the packages must come from the same suite.
        mkdir -p "$work/archives/partial" "$work/nfs"
        apt-get -qq -y -o Dir::Cache::archives="$work/archives" -o APT::Sandbox::User=root -o Debug::NoLocking=true \
            install --download-only --no-install-recommends nfs-kernel-server >/dev/null
        find "$work/archives" -name '*.deb' -exec mv -t "$work/nfs" {} +
        rm -rf "$dir/nfs"
        mv -T "$work/nfs" "$dir/nfs" ;;
    systemd)
        for suite in trixie forky; do
            rm -f "$work"/archives/*.deb
            from deb $suite install --no-install-recommends systemd systemd-sysv base-files bash dash coreutils findutils grep iproute2 \
                mount procps sed util-linux
            for package in "$work"/archives/*.deb; do dpkg-deb -x "$package" "$work/$suite"; done
            rm -rf "$dir/debian-$suite"
            mv -T "$work/$suite" "$dir/debian-$suite"
        done ;;
    arm64)
        architecture=arm64
        from deb trixie install --no-install-recommends busybox-static sqlite3
        mkdir -p "$work/arm64/root"
        for package in "$work"/archives/*.deb; do dpkg-deb -x "$package" "$work/arm64/root"; done
        rm -r "$work/arm64/root/usr/share"
        from deb trixie download "$(apt-cache -c "$work/apt.conf" depends linux-image-arm64-16k | sed -n 's/^ *Depends: //p')"
        mv "$work"/linux-image-*.deb "$work/arm64/kernel.deb"
        mv -T "$work/arm64" "$dir/arm64" ;;
    *) echo "$0: $1 is unknown" >&2; exit 2 ;;
esac
