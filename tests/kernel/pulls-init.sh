#!/bin/busybox sh
# The init process of the guests of pulls.sh. The kernel's command line sets `guest` and `address`.
/bin/busybox --install -s /bin
export PATH=/bin HOME=/tmp
mount -t devtmpfs none /dev
mount -t proc none /proc
mount -t sysfs none /sys
for module in $(cat /modules/order); do insmod "/modules/$module"; done
hostname "$guest"
ifconfig lo 127.0.0.1 up
ifconfig eth0 "$address" netmask 255.255.255.0 up

# Each file holds its own name, after two blocks of spaces.
write_for_ever() {
    number=0
    mkfifo /run/never
    while true; do
        # A process of `sleep` would cost an emulated machine too much.
        read -r -t 0.5 _ <>/run/never
        [ -e /run/write ] || continue
        number=$((number + 1))
        name=$guest/$number
        printf '%8192s%s\n' '' "$name" >/run/contents
        if dd if=/run/contents of="/mnt/$name" bs=16k conv=fsync status=none; then
            echo "synced file $name"
        else
            echo "the writer fails at $name"
        fi
    done
}

dmesg -n 7
uevent sh -c '[ "$SUBSYSTEM" != block ] || echo "uevent $ACTION $DEVNAME"' &
tail -F /var/lib/pulsar/pulsard.log 2>/dev/null &
write_for_ever &

exec 3<>"$(ls /dev/vport*)"
echo "the shell is ready"
while read -r line <&3; do
    (eval "$line") </dev/null >/run/output 2>&1 3>&-
    echo "exit $?" >>/run/output
    cat /run/output >&3
done
