#!/bin/bash
# Runs a script as root under another Linux kernel, with this machine's programs: `machine.sh KERNEL.deb SCRIPT PULSAR [FILE]…`.
# The virtual machine reads /usr and /etc of this one, keeps all changes in memory, and has no network. The kernel is Debian's with
# all modules (`tests/fetch.sh kernels`). The script gets PULSAR as its argument. A fault of the kernel ends the machine.
#
# Each FILE is a package to unpack in the machine, or else a program for its /usr/local/bin.
#
#   CPUS    the number of processors; by default 2
#   MEMORY  the size of its memory; by default 5G
#   ONLY    a word that the script gets in this variable
#   LIMIT   the seconds that the machine may run; by default 1800
#   NO_KVM  any value makes qemu emulate the processor, which is slow
#
# Needs qemu-system-x86, busybox-static and xz-utils.
set -euo pipefail
[ $# -ge 3 ] || { echo "usage: $0 KERNEL.deb SCRIPT PULSAR [FILE]…" >&2; exit 2; }
work=$(mktemp -d /var/tmp/pulsar-kernel.XXXXXX)
trap 'rm -rf "$work"' EXIT
root=$work/root
mkdir -p "$root"/{bin,modules,host/{usr,etc},new} "$root"/own/{usr/{local/bin,lib,sbin,bin},etc,var/tmp/test}
for name in bin sbin lib lib64; do ln -s usr/$name "$root/own/$name"; done
cp "$(type -P busybox)" "$root/bin"
cp "$2" "$root/own/var/tmp/test/script"
cp "$(dirname "$0")/../harness/tests/clusters/scripts/machines.sh" "$root/own/var/tmp/test"
cp "$3" "$root/own/var/tmp/pulsar"
for file in "${@:4}"; do
    case $file in
        *.deb) dpkg-deb --fsys-tarfile "$file" | tar -x --keep-directory-symlink -C "$root/own" ;;
        *) cp "$file" "$root/own/usr/local/bin" ;;
    esac
done

dpkg-deb -x "$1" "$work/package"
[ -d "$work/package/lib" ] || ln -s usr/lib "$work/package/lib"
version=$(ls "$work/package/lib/modules")
modules=$root/lib/modules/$version
mkdir -p "$modules"
cp -r "$work/package/lib/modules/$version/kernel"/{crypto,lib,net,fs,drivers/virtio,drivers/net/veth.ko*,drivers/block/loop.ko*} "$modules"
find "$modules" -name '*.xz' -exec unxz {} +
busybox depmod -b "$root" "$version"

cat >"$root/init" <<'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in virtio_pci 9pnet_virtio 9p overlay fuse loop veth bridge nfsd nfsv3 nfsv4; do modprobe -q $module; done
mount -t tmpfs -o mode=755,size=90% none /new
cp -a /own/. /new
for dir in usr etc; do
    mkdir -p /new/.work/$dir
    mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 $dir /host/$dir
    mount -t overlay -o lowerdir=/host/$dir,upperdir=/new/$dir,workdir=/new/.work/$dir none /new/$dir
done
cd /new
mkdir -p dev proc sys run tmp
mount -t devtmpfs none dev; mount -t proc none proc; mount -t sysfs none sys; mount -t cgroup2 none sys/fs/cgroup; mount -t tmpfs none run
ln -s /proc/self/fd dev/fd
ifconfig lo 127.0.0.1 up
exec switch_root /new /bin/bash -c 'export PATH=/usr/local/bin:/usr/sbin:/usr/bin PYTHONPATH=/usr/local/bin; cd /var/tmp/test; echo "Linux $(uname -r)"
    ./script /var/tmp/pulsar && echo "all is well"; busybox poweroff -n -f'
END
chmod +x "$root/init"
(cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$work/initramfs"
options=()
if [ -w /dev/kvm ] && [ -z "${NO_KVM:-}" ]; then options=(-enable-kvm -cpu host); fi
for dir in usr etc; do options+=(-virtfs "local,path=/$dir,mount_tag=$dir,security_model=none,readonly=on,multidevs=remap"); done
# On a busy computer, the kernel would distrust its timer and its fast clock.
timeout "${LIMIT:-1800}" qemu-system-x86_64 "${options[@]}" -smp "${CPUS:-2}" -m "${MEMORY:-5G}" -nographic -no-reboot -nic none \
    -kernel "$work"/package/boot/vmlinuz-* -initrd "$work/initramfs" \
    -append "console=ttyS0 loglevel=4 oops=panic panic=-1 no_timer_check tsc=reliable mitigations=off init_on_alloc=0 ONLY=${ONLY:-}" </dev/null |
    tee "$work/output"
grep -q '^all is well' "$work/output"
