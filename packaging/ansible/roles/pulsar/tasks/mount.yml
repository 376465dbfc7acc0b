- name: Check that fstab can hold this mount
  ansible.builtin.assert:
    that:
      - pulsar_mount.path is match('(/[^/]+)+$')
      - pulsar_mount.values() | join is not search('[\\s\\\\]')
    fail_msg: >-
      The path of {{ pulsar_mount | to_json }} must be absolute, without a slash at its end, and no value may have a space or a
      backslash.
    quiet: true

- name: Look at the mount point {{ pulsar_mount.path }}
  ansible.builtin.shell: |
    path={{ pulsar_mount.path | quote }}
    for table in --fstab --kernel; do
        if findmnt $table --noheadings --output FSTYPE --mountpoint "$path" | grep -v 'pulsarfs$\|^autofs$' >&2; then
            echo "$path belongs to another file system; unmount that, and take it out of /etc/fstab" >&2
            exit 1
        fi
    done
    if findmnt --mountpoint "$path" >/dev/null; then echo mounted; fi
  register: pulsar_mount_point
  changed_when: false
  check_mode: false

- name: Mount at each boot on {{ pulsar_mount.path }}
  ansible.builtin.lineinfile:
    path: /etc/fstab
    create: true
    regexp: '^\s*[^#\s]\S*\s+{{ pulsar_mount.path | regex_escape }}/?\s+pulsarfs\s'
    line: >-
      pulsar:{{ pulsar_mount.fs }} {{ pulsar_mount.path }} pulsarfs
      {{ [pulsar_boot_options, pulsar_mount.options | default('')] | select | join(',') }} 0 0
  register: pulsar_fstab

# systemd needs the line to unmount before it stops the daemon.
- name: Let systemd read fstab
  ansible.builtin.systemd:
    daemon_reload: true
  when: pulsar_fstab is changed or pulsar_mount_point.stdout != 'mounted'

- name: Mount now on {{ pulsar_mount.path }}
  ansible.builtin.shell: mkdir -p {{ pulsar_mount.path | quote }} && mount {{ pulsar_mount.path | quote }}
  when: pulsar_mount_point.stdout != 'mounted'
  changed_when: true

- name: Tell of a mount that stays as it was
  ansible.builtin.debug:
    msg: "{{ pulsar_mount.path }} was mounted already, so its new line in /etc/fstab counts only from the next mount."
  when: pulsar_fstab is changed and pulsar_mount_point.stdout == 'mounted'
