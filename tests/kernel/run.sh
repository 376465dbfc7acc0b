#!/bin/bash
# Runs a small cluster under another Linux kernel, in a virtual machine: `run.sh KERNEL.deb PULSAR ['PROGRAM ARGUMENT…']…`.
# The package is Debian's (`apt-get download linux-image-6.1.0-47-cloud-amd64-unsigned`). PULSAR is the binary. The script reports
# which features work, and exits with 0 on success.
#
# The script copies each PROGRAM into the machine, and runs it after its own checks. A shell there expands the arguments, in
# which $N1, $N2 and $N3 are the mounts.
#
#   COHERENCE  the program `coherence`; by default the one beside PULSAR
#   MATRIX     its options; by default `--rounds 2`. An empty value leaves the matrix out
#   LIMIT      the seconds that the machine may run; by default 1800
#   NO_KVM     any value makes qemu emulate the processor, which is slow
#   ARM64      the directory from `tests/fetch.sh arm64`. The machine then has that processor, and needs qemu-system-arm. PULSAR
#              and each PROGRAM must be static
#
# Needs qemu-system-x86, busybox-static, sqlite3 and xz-utils.
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 KERNEL.deb PULSAR ['PROGRAM ARGUMENT…']…" >&2; exit 2; }
package=$1 pulsar=$2 matrix=${MATRIX---rounds 2}
shift 2
work=$(mktemp -d /var/tmp/pulsar-kernel.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p "$root"/{bin,etc,dev,proc,sys,run,tmp,var/tmp,modules,lib64,programs}
# `pulsar dev up` looks its user up.
echo root:x:0:0::/tmp:/bin/sh >"$root/etc/passwd"
echo root:x:0: >"$root/etc/group"

# Copies a program to a path in the machine, with its libraries.
carry() {
    local program
    program=$(type -P "$1") || { echo "$0: $1 is not a program" >&2; exit 2; }
    cp "$program" "$root$2"
    # ldd fails for a static program.
    for library in $(ldd "$program" 2>/dev/null | grep -o '/[^ ]*' || true); do
        install -D "$library" "$root$library"
    done
}

# Adds a program and its arguments to the list that init.sh runs.
enlist() {
    carry "$1" "/programs/${1##*/}"
    echo "/programs/${1##*/} $2" >>"$root/commands"
}

if [ -n "${ARM64:-}" ]; then
    cp -a "$ARM64/root/usr" "$root"
    ln -s usr/lib "$root/lib"
    ln -s ../usr/bin/{busybox,sqlite3} "$root/bin"
    machine=(qemu-system-aarch64 -machine virt -cpu cortex-a76) console='ttyAMA0 TIMINGS=patient'
else
    carry busybox /bin/busybox
    carry sqlite3 /bin/sqlite3
    machine=(qemu-system-x86_64) console=ttyS0
    if [ -w /dev/kvm ] && [ -z "${NO_KVM:-}" ]; then machine+=(-enable-kvm -cpu host); fi
fi
carry "$pulsar" /bin/pulsar
touch "$root/commands"
if [ -n "$matrix" ]; then enlist "${COHERENCE:-$(dirname "$pulsar")/coherence}" "\$N1 \$N2 \$N3 $matrix"; fi
for command in "$@"; do
    read -r program arguments <<<"$command"
    enlist "$program" "$arguments"
done

dpkg-deb -x "$package" "$work/package"
find "$work/package" \( -name 'fuse.ko*' -o -name 'loop.ko*' \) -exec cp {} "$root/modules/" \;
find "$root/modules" -name '*.xz' -exec unxz {} +
cp "$(dirname "$0")/init.sh" "$root/init"
(cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/initramfs"
timeout "${LIMIT:-1800}" "${machine[@]}" -smp 2 -m 3G -nographic -no-reboot -nic none \
    -kernel "$work"/package/boot/vmlinuz-* -initrd "$work/initramfs" -append "console=$console loglevel=4 oops=panic panic=-1" </dev/null |
    tee "$work/output"
grep -q '^all is well' "$work/output"
