#!/bin/bash
# Builds a small Debian 12 for drills.sh: `image.sh DIR`. DIR gets a kernel, its initial RAM disk, and a system disk without Pulsar.
#
# A guest takes its address from `address=` in the kernel's command line. It gives a root shell to whoever connects to port 23, so
# it belongs in a closed network.
#
# Needs root, mmdebstrap and e2fsprogs. It uses the mirror that this machine has.
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 DIR" >&2; exit 2; }
work=$(mktemp -d "$1.XXXXXX")
trap 'rm -rf --one-file-system "$work"' EXIT
root=$work/root
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sort -u | head -n 1)

unshare --mount --propagation slave mmdebstrap --quiet --variant=apt \
    --include=systemd-sysv,udev,dbus,mount,iproute2,socat,tiny-initramfs,linux-image-cloud-amd64 \
    --customize-hook='chroot "$1" mktirfs -o /initrd -m no -M no --include-modules=virtio_pci,virtio_blk "$(ls "$1/lib/modules")"' \
    bookworm "$root" "deb $mirror bookworm main"

cat >"$root/etc/systemd/system/drills.service" <<'END'
[Unit]
Description=The address and the shell for the drills
Before=network-online.target

[Service]
PassEnvironment=address
ExecStartPre=modprobe virtio_net
ExecStartPre=ip address add ${address}/24 dev eth0
ExecStartPre=ip link set eth0 up
ExecStart=socat TCP-LISTEN:23,fork,reuseaddr EXEC:/bin/sh,nofork,stderr

[Install]
WantedBy=multi-user.target
END
systemctl --quiet --root "$root" enable drills.service
# An emulated processor has no time to spare.
systemctl --quiet --root "$root" mask getty.target timers.target e2scrub_reap.service modprobe@.service \
    systemd-{udev-trigger,logind,binfmt,update-utmp}.service {dev-{hugepages,mqueue},sys-kernel-{debug,tracing,config}}.mount
rm -f "$root"/etc/{hostname,resolv.conf}
echo '127.0.0.1 localhost' >"$root/etc/hosts"

mkdir "$work/image"
mv "$root"/boot/vmlinuz-* "$work/image/kernel"
mv "$root/initrd" "$work/image/initrd"
mkfs.ext4 -q -E lazy_itable_init=0 -d "$root" "$work/image/system" 4G >/dev/null
mv -T "$work/image" "$1"
