#!/bin/bash
# Pulls disks out of three virtual machines: `pulls.sh KERNEL.deb PULSAR DIR [STEP]…`. `tests/fetch.sh kernels` gets the package.
# The guests are named after the buses of their disks. Unix sockets connect them, and they have no other network.
#
# Without a STEP, the script runs all of STEPS below, and ends the guests. Otherwise they keep running, so you can repeat a step:
# `pulls.sh … boot form`, then `pulls.sh … 'under_load scsi' 'replace scsi'`, and at last `pulls.sh … off`.
#
# DIR/GUEST/console has the kernel's messages, the daemon's log, and each file whose fsync has returned, with this machine's time.
#
# Needs qemu-system-x86, busybox-static, socat and xz-utils. QEMU emulates the processors.
set -euo pipefail
[ $# -ge 3 ] || { echo "usage: $0 KERNEL.deb PULSAR DIR [STEP]…" >&2; exit 2; }
here=$(dirname "$(realpath "$0")")
. "$here/guests.sh"
package=$(realpath "$1") pulsar=$(realpath "$2")
mkdir -p "$3"
cd "$3"
shift 3

GUESTS=(virtio scsi nvme)
STEPS=(
    boot form
    'under_load virtio' 'replace virtio' 'while_idle virtio' 'plug_again virtio'
    'under_load nvme' 'replace nvme' 'while_idle nvme' 'replace nvme'
    'under_load scsi' 'replace scsi' 'while_idle scsi' 'replace scsi partition'
    'while_idle scsi' 'replace scsi'
    check
)
MODULES=(crct10dif_generic crc64_rocksoft_generic virtio_pci virtio_console virtio_net virtio-rng virtio_blk virtio_scsi sd_mod nvme fuse)
# Programs must continue within this time after the kernel has reported the removal.
PAUSE_MAX_S=5
# The logs of the disks are empty after this time.
IDLE_AFTER_S=25

# Replaces the function of guests.sh, because these guests have their shell on a serial port.
on() {
    local line
    echo "$2" 1<>"$1/shell.in"
    while read -r -t "${LIMIT:-300}" line; do
        if [[ $line = 'exit '* ]]; then return "${line#exit }"; fi
        echo "$line"
    done <>"$1/shell.out"
    fail "$1 does not answer"
}

# Copies a program into the guests, with its libraries.
carry() {
    local library
    install -D "$1" "root/bin/$2"
    for library in $(ldd "$1" 2>/dev/null | grep -o '/[^ ]*' || true); do install -D "$library" "root$library"; done
}

# Copies a module into the guests, after those that it needs. A kernel may have it built in.
carry_module() {
    local file needed
    file=$(find package -name "${1//[-_]/[-_]}.ko*")
    if [ -z "$file" ] || [ -e "root/modules/$1" ]; then return; fi
    xz -dcf "$file" >"root/modules/$1"
    for needed in $(grep -aoP '\bdepends=\K[\w,-]*' "root/modules/$1" | tr , ' '); do carry_module "$needed"; done
    echo "$1" >>root/modules/order
}

make_initramfs() {
    local module
    rm -rf root
    mkdir -p root/{etc,dev,proc,sys,run,tmp,mnt,modules}
    echo root:x:0:0::/tmp:/bin/sh >root/etc/passwd
    [ -d package ] || dpkg-deb -x "$package" package
    for module in "${MODULES[@]}"; do carry_module "$module"; done
    carry "$(type -P busybox)" busybox
    carry "$(PATH=$PATH:/sbin type -P blkid)" blkid
    carry "$pulsar" pulsar
    cp "$here/pulls-init.sh" root/init
    (cd root && find . | busybox cpio -o -H newc 2>/dev/null) >initramfs
}

add_times() {
    local line
    while read -r line; do echo "$EPOCHREALTIME ${line%$'\r'}"; done
}

# start_guest GUEST NUMBER OPTION…
start_guest() {
    rm -rf "$1"
    mkdir "$1"
    mkfifo "$1"/{shell.in,shell.out,serial}
    add_times <"$1/serial" >"$1/console" 2>&1 &
    qemu-system-x86_64 -accel tcg -m 1G -nodefaults -display none -no-reboot -daemonize -pidfile "$1/pid" \
        -kernel package/boot/vmlinuz-* -initrd initramfs -append "${KERNEL_OPTIONS#root=* } guest=$1 address=10.0.0.$2" \
        -serial "file:$1/serial" -monitor "unix:$1/monitor,server,nowait" -device virtio-rng -device virtio-scsi \
        -device virtio-serial -chardev "pipe,id=shell,path=$1/shell" -device virtserialport,chardev=shell \
        "${@:3}" -device "virtio-net,netdev=net,mac=52:54:00:00:00:0$2,romfile="
}

boot() {
    local guest hub=(-netdev hubport,id=net,hubid=0)
    make_initramfs
    for guest in scsi nvme; do
        hub+=(-netdev "stream,id=$guest,server=on,addr.type=unix,addr.path=$PWD/$guest.link")
        hub+=(-netdev "hubport,id=port-$guest,hubid=0,netdev=$guest")
    done
    start_guest virtio 1 "${hub[@]}"
    start_guest scsi 2 -netdev "stream,id=net,server=off,addr.type=unix,addr.path=$PWD/scsi.link"
    start_guest nvme 3 -netdev "stream,id=net,server=off,addr.type=unix,addr.path=$PWD/nvme.link"
    for guest in "${GUESTS[@]}"; do soon grep 'the shell is ready' "$guest/console"; done
    admin virtio 'uname -r'
}

off() {
    local guest
    for guest in "${GUESTS[@]}"; do
        if [ -e "$guest/pid" ]; then monitor "$guest" quit; fi
    done
}

# lines_since GUEST TIME PATTERN: prints such lines of the console, and fails without one.
lines_since() { awk -v since="$2" '$1 >= since' "$1/console" | grep -- "$3"; }

# wait_for_line GUEST TIME PATTERN: prints the first such line. This polls faster than `soon`.
wait_for_line() {
    local end=$((SECONDS + ${LIMIT:-300}))
    until lines_since "$@" >found; do
        ((SECONDS < end)) || fail "$1 never prints '$3'"
        sleep 0.2
    done
    head -n 1 found
}

# Connects the disk whose serial number is in GUEST/number, and writes its path to GUEST/device.
plug() {
    local serial began=$EPOCHREALTIME line
    local -A drivers=([virtio]=virtio-blk-pci [scsi]=scsi-hd [nvme]=nvme)
    serial=$(cat "$1/number")
    monitor "$1" "drive_add 0 if=none,id=drive-$began,format=raw,file=$PWD/$1/$serial"
    monitor "$1" "device_add ${drivers[$1]},id=disk,drive=drive-$began,serial=$serial"
    line=$(wait_for_line "$1" "$began" 'uevent add')
    echo "/dev/${line##* }" >"$1/device"
}

plug_new() {
    echo "SN-$1-$RANDOM" >"$1/number"
    truncate -s 256M "$1/$(cat "$1/number")"
    plug "$1"
}

# Sets `reported` to the time at which the kernel has reported the removal.
pull() {
    local began=$EPOCHREALTIME line
    say "$1 loses $(cat "$1/device")"
    monitor "$1" 'device_del disk'
    line=$(wait_for_line "$1" "$began" 'uevent remove')
    reported=${line%% *}
    wait_for_line "$1" "$began" 'disk failed'
}

is_well() { on "$1" 'pulsar status -x'; }

form() {
    local guest
    for guest in "${GUESTS[@]}"; do plug_new "$guest"; done
    admin virtio "pulsar init --listen \$address --disk $(cat virtio/device) --start --timings patient"
    for guest in scsi nvme; do
        on $guest "pulsar join $(on virtio 'pulsar token --uses 1') --listen \$address --disk $(cat $guest/device) --start"
    done
    # With three copies, each write meets the disk that goes.
    admin virtio 'pulsar mkfs data --copies 3'
    for guest in "${GUESTS[@]}"; do admin "$guest" "pulsar mount data /mnt && mkdir /mnt/$guest"; done
    soon is_well virtio
}

start_writers() {
    local guest
    for guest in "${GUESTS[@]}"; do on "$guest" ': >/run/write'; done
}

see_writes() {
    local guest began=$EPOCHREALTIME
    for guest in "${GUESTS[@]}"; do wait_for_line "$guest" "$began" ' synced file ' >/dev/null; done
}

# Judges the longest time without an fsync that each writer has had since the kernel's report.
stop_writers() {
    local guest pause late=
    for _ in 1 2 3; do see_writes; done
    for guest in "${GUESTS[@]}"; do on "$guest" 'rm /run/write'; done
    for guest in "${GUESTS[@]}"; do
        pause=$(lines_since "$guest" "$reported" ' synced file ' |
            awk -v last="$reported" '$1 - last > longest { longest = $1 - last } { last = $1 } END { printf "%.1f", longest }')
        say "the writer on $guest has paused for $pause s"
        ((${pause%.*} < PAUSE_MAX_S)) || late+=" $guest"
    done
    [ -z "$late" ] || fail "the pause was too long on$late; emulated guests need an idle machine"
}

under_load() {
    start_writers
    see_writes
    pull "$1"
    stop_writers
}

# The daemon must find the failure before any program writes.
while_idle() {
    sleep $IDLE_AFTER_S
    pull "$1"
    start_writers
    stop_writers
}

reports_failure() {
    is_well "$1" >status || true
    grep disk_faulted status
}

# Asks another guest for the status, which must name the disk. The file `status` keeps it.
see_failure() {
    local other=virtio
    if [ "$1" = virtio ]; then other=scsi; fi
    soon reports_failure $other
    cat status
    grep -q "$(cat "$1/number")" status || fail "status lacks the serial number"
    if grep -q no_room status; then fail "status takes the disk for full"; fi
}

# replace GUEST [partition]: runs the command that `status` advises.
replace() {
    local advice
    see_failure "$1"
    advice=$(tr '\n' ' ' <status | grep -o 'pulsar disk replace d[0-9]* PATH' | sort -u)
    plug_new "$1"
    if [ $# = 2 ]; then
        on "$1" "printf 'n\np\n1\n2048\n\nw\n' | fdisk $(cat "$1/device") >/dev/null"
        sed -i 's/$/1/' "$1/device"
    fi
    admin "$1" "${advice/PATH/$(cat "$1/device")}"
    soon is_well "$1"
}

# The daemon still holds the old device, so the kernel chooses another name.
plug_again() {
    local old
    old=$(cat "$1/device")
    see_failure "$1"
    plug "$1"
    say "$old is back as $(cat "$1/device")"
    [ "$(cat "$1/device")" != "$old" ] || fail "the disk has kept its name"
    admin "$1" 'pulsar restart'
    soon is_well "$1"
    admin "$1" 'pulsar disk list'
}

check() {
    local guest missing
    if grep 'the writer fails' ./*/console; then fail "a program has seen an error"; fi
    grep -hoP ' synced file \K[a-z]+/\d+' ./*/console | sort >expected
    for guest in "${GUESTS[@]}"; do
        on "$guest" 'cd /mnt && grep -o "[a-z].*" */*' | sed -n 's/^\(.*\):\1$/\1/p' | sort >found
        missing=$(comm -23 expected found)
        [ -z "$missing" ] || fail "$guest lacks synced files:" $missing
    done
    say "each guest reads all $(wc -l <expected) synced files"
    admin virtio 'pulsar fsck data'
}

if [ $# = 0 ]; then
    trap off EXIT
    set -- "${STEPS[@]}"
fi
for step; do
    say "== $step"
    $step
done
