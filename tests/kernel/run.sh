#!/bin/bash
# Runs a small cluster under another Linux kernel, in a virtual machine: `run.sh KERNEL.deb PULSAR`. The package is Debian's
# (`apt-get download linux-image-6.1.0-47-cloud-amd64-unsigned`). PULSAR is the binary. The script reports which features work,
# and exits with 0 on success.
# Needs qemu-system-x86, busybox-static, sqlite3 and cpio; it is slow where /dev/kvm is missing.
set -euo pipefail
[ $# = 2 ] || { echo "usage: $0 KERNEL.deb PULSAR" >&2; exit 2; }
work=$(mktemp -d /var/tmp/pulsar-kernel.XXXXXX)
trap 'rm -rf "$work"' EXIT
dpkg-deb -x "$1" "$work/package"
root=$work/root
mkdir -p "$root"/{bin,dev,proc,sys,run,tmp,var/tmp,modules,lib64}
cp "$(command -v busybox)" "$root/bin/busybox"
cp "$2" "$root/bin/pulsar"
cp "$(command -v sqlite3)" "$root/bin/sqlite3"
for program in pulsar sqlite3; do
    ldd "$root/bin/$program" | grep -o '/[^ ]*' | while read -r library; do
        install -D "$library" "$root$library"
    done
done
find "$work/package" \( -name fuse.ko -o -name loop.ko \) -exec cp {} "$root/modules/" \;
cp "$(dirname "$0")/init.sh" "$root/init"
(cd "$root" && find . | cpio -o -H newc --quiet) | gzip -1 >"$work/initramfs"
fast=()
if [ -w /dev/kvm ] && [ -z "${NO_KVM:-}" ]; then fast=(-enable-kvm -cpu host); fi
timeout 900 qemu-system-x86_64 "${fast[@]}" -smp 2 -m 3G -nographic -no-reboot -nic none \
    -kernel "$work"/package/boot/vmlinuz-* -initrd "$work/initramfs" -append 'console=ttyS0 loglevel=4 panic=-1' </dev/null |
    tee "$work/output"
grep -q '^all is well' "$work/output"
