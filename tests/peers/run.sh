#!/bin/bash
# Sets up MooseFS, GlusterFS and CephFS beside Pulsar, measures all of them with `bench`, and removes them again.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"

usage() {
    cat <<USAGE
usage: $0 [OPTIONS] [-- BENCH OPTIONS]
       $0 --install [--only PEER,...]
       $0 --down

Measures Pulsar and its peers on the same three nodes, with two copies. Needs root.
Writes speed.svg and speed.json into the current directory. Installs missing Debian packages.
The published comparison comes from compare.py, which uses this script.

  --ram            Put all disks on a tmpfs
  --rotating       Let all disks behave like rotating ones. Needs rotating and baddisk beside bench
  --flash MS       Let all disks behave like flash that takes this long for a call
  --cache-mib MIB  Give Pulsar's nodes a cache of this size [default: that of 'dev up']
  --disk-size SIZE Give Pulsar sparse disks of this size [default: that of 'dev up']
  --delay MS       Delay the network while bench runs
  --mbit MBIT      Limit each direction of each node's link to this many Mbit/s
  --only PEER,...  Set up only these of moosefs, glusterfs and cephfs, or none
  --system-ceph-fuse
                   Mount CephFS with this system's ceph-fuse, instead of that of Debian 13
  --fio            Also run tests/fio/run.sh on each file system, into fio-NAME.json
  --keep           Leave everything up afterwards
  --set-up         Only set everything up, and measure nothing
  --guests         The same for disk images: with a bare disk, RBD, and GlusterFS's settings for images
  --install        Only install the peers, and all other programs that compare.py needs
  --down           Remove what --keep, --set-up or --guests has left

  PULSAR, BENCH    The binaries [default: built with 'cargo build --profile dist']
  PEERS_DIR        The work directory, new or empty [default: /var/tmp/pulsar-peers]

A peer that cannot start is left out, and the exit status is then 1. It is 3 if Pulsar gives a wrong result.

Examples:
  $0 --ram --only moosefs --delay 1 -- --base moosefs --jobs sharing --runs 5
  $0 --ram --only moosefs --mbit 80 -- --base moosefs --jobs apart,segments --mib 96
USAGE
}

say() { echo "run.sh: $*" >&2; }
fail() { say "$@"; exit 1; }
misuse() { say "$*; try --help"; exit 2; }

declare -A packages=(
    [moosefs]='moosefs-master moosefs-chunkserver moosefs-client'
    [glusterfs]='glusterfs-server glusterfs-client'
    [cephfs]='ceph-mon ceph-mgr ceph-mds ceph-osd ceph-fuse ceph-common'
)
declare -A programs=(
    [moosefs]='mfsmaster mfschunkserver mfsmount'
    [glusterfs]='glusterd gluster glusterfs'
    [cephfs]='ceph-mon ceph-mgr ceph-mds ceph-osd ceph-fuse ceph rbd'
)
preset=/run/systemd/system-preset/00-pulsar-peers.preset

# provide PROGRAMS PACKAGES: installs the packages if one of the programs is missing.
provide() {
    local wanted debs
    read -ra wanted <<<"$1"
    read -ra debs <<<"$2"
    hash "${wanted[@]}" 2>/dev/null && return
    command -v apt-get >/dev/null || { say "install these programs first: $1"; return 1; }
    say "installing $2"
    # policy-rc.d forbids services to start. If the machine has its own, a bind mount hides that from this installation alone.
    printf '#!/bin/sh\nexit 101\n' >"$WORK/policy-rc.d"
    chmod +x "$WORK/policy-rc.d"
    [ -e /usr/sbin/policy-rc.d ] || ln -sf "$WORK/policy-rc.d" /usr/sbin/policy-rc.d
    # The preset keeps them from starting at the next boot.
    echo 'disable *' >"$WORK/preset"
    mkdir -p "${preset%/*}"
    ln -sf "$WORK/preset" "$preset"
    # shellcheck disable=SC2016
    DEBIAN_FRONTEND=noninteractive unshare --mount sh -ec '
        mount -n --bind "$0" /usr/sbin/policy-rc.d
        apt-get update || true
        apt-get install --yes --no-remove --no-install-recommends -o DPkg::Lock::Timeout=120 "$@"
    ' "$WORK/policy-rc.d" "${debs[@]}" >"$WORK/logs/apt.log" 2>&1 </dev/null || tail -n 10 "$WORK/logs/apt.log" >&2
    allow_services
    hash "${wanted[@]}" 2>/dev/null || { say "cannot install $2"; return 1; }
}

allow_services() {
    local link
    for link in /usr/sbin/policy-rc.d "$preset"; do
        if [[ $(readlink "$link") == "$WORK"/* ]]; then rm "$link"; fi
    done
}

# Runs a long command. Bash handles a signal at once only in `wait`.
step() {
    spawn step "$@"
    wait $!
}

# Shows why a peer has not started, before its logs are removed.
explain() {
    local log
    for log in "$WORK/logs/$1"-*.log "$WORK/logs/$1.log"; do
        if [ -s "$log" ]; then echo "--- ${log##*/}"; tail -n 5 "$log" | cut -c -300; fi
    done >&2
}

# Links to the client of CephFS. That of Debian 12 has libfuse 2, so it sends one direct request at a time.
provide_ceph_fuse() {
    local tools
    if [ "$system_ceph_fuse" ]; then
        ln -s "$(type -P ceph-fuse)" "$WORK/ceph-fuse"
        return
    fi
    tools=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}/tools")
    [ -x "$tools/bin/ceph-fuse" ] || "$here/../fetch.sh" ceph-fuse "$tools" || return
    ln -s "$tools/bin/ceph-fuse" "$WORK/ceph-fuse"
}

# A peer with mounts counts as up when node 2 reads what node 1 has written.
start_peer() {
    if [ "$1" = cephfs ] && [ ! "$GUESTS" ]; then provide_ceph_fuse || return; fi
    # shellcheck disable=SC2016
    step timeout 600 bash -ec '"$0" up; [ -d "$1/n1" ] || exit 0
        echo shared >"$1/n1/probe"; sync "$1/n1/probe"; grep shared "$1/n2/probe"; rm "$1/n1/probe"' \
        "$here/$1.sh" "$WORK/fs/$1" >"$WORK/logs/$1.log" 2>&1
}

provide_tools() { provide 'ip ss pgrep rsync sqlite3 git' 'iproute2 procps rsync sqlite3 git'; }

# A package that cannot be had must end a comparison in its first minutes. compare.py has put PostgreSQL's programs on the PATH.
install_all() {
    local peer
    provide_tools
    provide 'losetup mkfs.ext4 fio keepalived pgbench initdb dpkg-shlibdeps' 'mount e2fsprogs fio keepalived postgresql dpkg-dev'
    for peer in "${peers[@]}"; do
        provide "${programs[$peer]}" "${packages[$peer]}"
        if [ "$peer" = cephfs ]; then provide_ceph_fuse; fi
    done
}

find_binaries() {
    local built program
    if [ -z "${PULSAR:-}" ] || [ -z "${BENCH:-}" ]; then
        command -v cargo >/dev/null || fail "cargo is not on root's PATH; name the binaries with PULSAR and BENCH"
        (cd "$here/../.." && cargo build --profile dist --workspace --bin pulsar --bin bench --bin rotating --bin baddisk)
        built=$(cd "$here/../.." && realpath "${CARGO_TARGET_DIR:-target}/dist")
        : "${PULSAR:=$built/pulsar}" "${BENCH:=$built/bench}"
    fi
    for program in "$PULSAR" "$BENCH"; do
        [ -x "$(type -P "$program")" ] || fail "$program is not a program; check PULSAR and BENCH"
    done
    PROGRAMS=$(dirname "$(realpath "$(type -P "$BENCH")")")
    export PROGRAMS
    [[ ! $rotating || -x $PROGRAMS/rotating && -x $PROGRAMS/baddisk ]] || fail "--rotating needs the programs rotating and baddisk in $PROGRAMS"
}

is_ours() { [ -O "$WORK" ] && [ -O "$WORK/made-by-run.sh" ]; }

remove_all() {
    local peer
    set +e
    allow_services
    stop step TERM
    for peer in "${!packages[@]}"; do "$here/$peer.sh" down; done
    if [ -e "$WORK/fs/pulsar/dev.json" ] && ! "${PULSAR:-$WORK/pulsar}" dev down --dir "$WORK/fs/pulsar" >/dev/null; then
        fail "cannot remove Pulsar's cluster; try again with: $down_command"
    fi
    detach_all
    if is_mounted "$WORK/fs"; then umount --lazy "$WORK/fs"; fi
    rm -rf --one-file-system "$WORK" || exit 1
}

# place NAME: the argument of bench for a file system.
place() { echo "$1=$WORK/fs/$1/n1,$WORK/fs/$1/n2,$WORK/fs/$1/n3"; }

show_kept() {
    local name
    stop step TERM
    echo "These mounts stay up:"
    for name in "${up[@]}"; do echo "  $(place "$name")"; done
    echo "The switch is $NETNS-switch. Remove everything with: $down_command"
}

# Ends the run. A second Ctrl-C, or a closed terminal or pipe, must not cut this short. Signals call it directly, because an
# `exit` in their handler would abort an EXIT trap that has just begun.
finish() {
    trap '' HUP INT PIPE TERM
    trap - EXIT
    if [ "$kept" ]; then show_kept; else remove_all; fi
    exit "$1"
}

kept='' ram='' rotating='' delay='' mbit='' fio='' keep='' set_up='' system_ceph_fuse='' down='' install='' sizes=() peers=(moosefs glusterfs cephfs) words=$#
export FLASH='' GUESTS='' PEERS=$here
while (($#)); do
    case $1 in
        --ram) ram=1 ;;
        --rotating) rotating=1 ;;
        --system-ceph-fuse) system_ceph_fuse=1 ;;
        --fio) fio=1 ;;
        --keep) keep=1 ;;
        --set-up) set_up=1 ;;
        --guests) set_up=1 GUESTS=1 ;;
        --install) install=1 ;;
        --down) down=1; ((words == 1)) || misuse "--down takes no other options" ;;
        --disk-size)
            [ -n "${2:-}" ] || misuse "--disk-size needs a size, such as 200G"
            sizes+=(--disk-size "$2")
            shift ;;
        --cache-mib)
            [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || misuse "--cache-mib needs a whole number of MiB"
            sizes+=(--cache-mib "$2")
            shift ;;
        --flash)
            [[ ${2:-} =~ ^[1-9][0-9]{0,2}$ ]] && (($2 < 256)) || misuse "--flash needs a whole number of milliseconds up to 255"
            FLASH=$2
            shift ;;
        --delay)
            [[ ${2:-} =~ ^[0-9]+(\.[0-9]+)?$ ]] || misuse "--delay needs a number of milliseconds"
            delay=$2
            shift ;;
        --mbit)
            [[ ${2:-} =~ ^[1-9][0-9]{0,5}$ ]] || misuse "--mbit needs a whole number of Mbit/s"
            mbit=$2
            shift ;;
        --only)
            [[ ${2:-}, =~ ^((moosefs|glusterfs|cephfs|none),)+$ ]] || misuse "--only needs a list of moosefs, glusterfs and cephfs, or none"
            mapfile -t peers < <(tr , '\n' <<<"$2" | awk '$0 != "none" && !seen[$0]++')
            shift ;;
        -h | --help) usage; exit ;;
        --) shift; break ;;
        *) misuse "unknown option '$1' (options of bench come after --)" ;;
    esac
    shift
done
[[ ! $rotating || ! $FLASH ]] || misuse "choose either --rotating or --flash"
((EUID == 0)) || fail "mounts and network namespaces need root; try with sudo"

PATH=$PATH:/usr/sbin:/sbin
WORK=$(realpath -m -- "${PEERS_DIR:-/var/tmp/pulsar-peers}")
export WORK
down_command="${PEERS_DIR:+PEERS_DIR=$WORK }$0 --down"
if [ "$down" ]; then
    is_ours || fail "nothing is set up in $WORK"
    finish 0
fi

# The path goes into configuration files and the names of sockets.
[[ $WORK =~ ^[A-Za-z0-9_./-]{1,60}$ ]] || fail "PEERS_DIR must be a path of at most 60 letters, digits and _ . / -"
! is_ours || fail "$WORK is in use; if no other run needs it, remove it with: $down_command"

if [ ! "$install" ]; then find_binaries; fi

mkdir -p "$WORK"
if [ ! -O "$WORK" ] || [ -n "$(ls -A "$WORK")" ]; then fail "$WORK is removed at the end, so it must be new, or empty and root's"; fi
# Only one of two simultaneous runs can make this directory.
mkdir "$WORK/made-by-run.sh"
trap 'finish $?' EXIT
trap 'finish 129' HUP
trap 'finish 130' INT
trap 'finish 141' PIPE
trap 'finish 143' TERM
mkdir "$WORK"/{pids,logs,fs}
if [ "$install" ]; then
    install_all
    exit
fi
ln -s "$(realpath "$(type -P "$PULSAR")")" "$WORK/pulsar"
ln -s "$PROGRAMS/rotating" "$WORK/rotating"
if [ "$ram" ]; then mount -t tmpfs -o mode=755 peers "$WORK/fs"; fi

provide_tools
if [ "$rotating$FLASH" ]; then provide 'losetup mkfs.ext4 python3' 'mount e2fsprogs python3'; fi
if [ "$fio$GUESTS" ]; then provide 'fio python3' 'fio python3'; fi

began=$SECONDS
"$PULSAR" dev up --netns "${sizes[@]}" --dir "$WORK/fs/pulsar" >/dev/null
if [ "$rotating$FLASH" ]; then delay_pulsar >/dev/null; fi
NETNS=$("$PULSAR" dev exec --dir "$WORK/fs/pulsar" 1 -- ip netns identify)
export NETNS=/run/netns/${NETNS%-n1}
[ -e "$NETNS-switch" ] || fail "cannot find the network of Pulsar's nodes"
say "pulsar is up after $((SECONDS - began)) s"

up=(pulsar) left_out=()
for peer in "${peers[@]}"; do
    if provide "${programs[$peer]}" "${packages[$peer]}" && began=$SECONDS && start_peer "$peer"; then
        say "$peer is up after $((SECONDS - began)) s"
        up+=("$peer")
    else
        explain "$peer"
        say "$peer cannot run here, for the reason above; continuing without it"
        "$here/$peer.sh" down
        left_out+=("$peer")
    fi
done
kept=$keep
if [ "$mbit" ]; then "$PULSAR" dev slow --dir "$WORK/fs/pulsar" --mbit "$mbit" 1 2 3 >/dev/null; fi

if [ "$set_up" ]; then
    ((${#left_out[@]} == 0)) || fail "${left_out[*]} could not run here"
    if has_delays; then
        blank bare-1
        attach bare-1 >/dev/null
    fi
    kept=1
    exit
fi

# bench refuses an option that comes twice, so the caller's own replace these.
options=(--coherent pulsar)
for default in --base=pulsar --plot=speed.svg --json=speed.json; do
    [[ " $* " == *" ${default%=*}"[\ =]* ]] || options+=("${default%=*}" "${default#*=}")
done
# Only root can read the meters.
[[ " $* " == *" --user"[\ =]* ]] || options+=(--meters "pulsar=$WORK/fs/pulsar")
if [ "$delay" ]; then options+=(--delay "$delay" --switch "$NETNS-switch"); fi
for name in "${up[@]}"; do options+=("$(place "$name")"); done
step "$BENCH" "${options[@]}" "$@"
if [ "$rotating" ]; then
    for name in "${up[@]}"; do echo "the disks of $name: $("$PROGRAMS/rotating" counts "$WORK/fs/disks/$name"-?.img)"; done
fi

if [ "$fio" ]; then
    for name in "${up[@]}"; do
        printf '\nfio on %s\n' "$name"
        step "$here/../fio/run.sh" "$WORK/fs/$name/n1" "fio-$name"
    done
fi
((${#left_out[@]} == 0)) || fail "the results lack ${left_out[*]}, which could not run here"
