# Pulsar refuses what blkid knows, and names it. It takes all else on a device for remnants, but a
# plain dm-crypt disk looks the same.
- name: Refuse new devices with data of an unknown kind
  ansible.builtin.shell: |
    mib=1048576
    for disk in {{ pulsar_new_disks | map('quote') | join(' ') }}; do
        [ -e "$disk" ] || disk=${disk%:*}
        if [ ! -b "$disk" ] || blkid -p -- "$disk" >/dev/null 2>&1; then continue; fi
        size=$(blockdev --getsize64 "$disk") || exit 1
        for offset in 0 $((size - mib)); do
            if ! cmp -s -n $mib -i "$offset:0" "$disk" /dev/zero; then
                echo "$disk is not blank; if you no longer need its data, zero its first and last MiB" >&2
                exit 1
            fi
        done
    done
  when: pulsar_new_disks | length > 0
  changed_when: false
  check_mode: false
