# The role only adds. It removes no node, disk, file system or mount, and never passes --overwrite.

- name: Check the variables
  ansible.builtin.assert:
    that: item.holds
    fail_msg: "{{ item.rule }}"
    quiet: true
  loop:
    - rule: pulsar_package must name a .deb, an .rpm or a .tar.gz
      holds: "{{ pulsar_kind in pulsar_installers }}"
    - rule: This host must be in the group that pulsar_group names
      holds: "{{ pulsar_group in group_names }}"
    - rule: pulsar_disks must be a list of absolute paths
      holds: "{{ pulsar_disks is not string and pulsar_disks | reject('match', '/') | list == [] }}"
    - rule: Each of pulsar_filesystems needs a name, and may only have copies and a size besides
      holds: >-
        {{ pulsar_filesystems | rejectattr('name', 'defined') | list == []
           and pulsar_filesystems | map('list') | flatten | difference(['name', 'copies', 'size']) == [] }}
    - rule: Each of pulsar_mounts needs an fs and a path, and may only have options besides
      holds: >-
        {{ pulsar_mounts | selectattr('fs', 'defined') | selectattr('path', 'defined') | list == pulsar_mounts
           and pulsar_mounts | map('list') | flatten | difference(['fs', 'path', 'options']) == [] }}
  loop_control:
    label: "{{ item.rule }}"

# This also asks the hosts that --limit leaves out, or a new host would found a second cluster.
# With run_once, one silent host would end the play for all, without an error.
- name: Find the hosts that are nodes already
  ansible.builtin.stat:
    path: /etc/pulsar/pulsar.toml
    get_checksum: false
    get_mime: false
    get_attributes: false
  delegate_to: "{{ item }}"
  loop: "{{ groups[pulsar_group] }}"
  when: inventory_hostname == ansible_play_batch[0]
  ignore_unreachable: true
  failed_when: false
  register: pulsar_settings

- name: Tell all hosts of them
  ansible.builtin.set_fact:
    pulsar_nodes: "{{ pulsar_answers | selectattr('stat.exists') | map(attribute='item') | list }}"
    pulsar_silent: "{{ groups[pulsar_group] | difference(pulsar_answers | map(attribute='item') | list) }}"
  vars:
    pulsar_answers: "{{ pulsar_settings.results | selectattr('stat', 'defined') | list }}"
  run_once: true

# A node that passed for a new host would be upgraded out of turn.
- name: Require an answer from this host
  ansible.builtin.assert:
    that: inventory_hostname not in pulsar_silent
    fail_msg: Cannot tell whether this host is a node. Check that each host has ssh, Python and sudo.
    quiet: true

- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Check the disks of a new host
  ansible.builtin.import_tasks: blank.yml
  vars:
    pulsar_new_disks: "{{ [] if pulsar_was_node else pulsar_disks }}"

- name: Form the cluster
  ansible.builtin.import_tasks: cluster.yml
  when: not ansible_check_mode

- name: Add the disks and the file systems
  ansible.builtin.import_tasks: storage.yml
  when: pulsar_was_node or not ansible_check_mode

- name: Mount the file systems
  ansible.builtin.include_tasks: mount.yml
  loop: "{{ pulsar_mounts }}"
  loop_control:
    loop_var: pulsar_mount
