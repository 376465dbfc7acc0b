# The command's exit code also reports problems that do not matter here.
- name: Wait until this node knows the present state
  ansible.builtin.command:
    argv: ["{{ pulsar_program }}", status, --json]
  register: pulsar_report
  until: (pulsar_report.stdout | default('{}', true) | from_json).current | default(false)
  retries: 30
  delay: 2
  changed_when: false
  failed_when: false
  check_mode: false

- name: Use that state
  vars:
    pulsar_status: "{{ pulsar_report.stdout | default('{}', true) | from_json }}"
  block:
    - name: Require a quorum
      ansible.builtin.assert:
        that: pulsar_status.current | default(false)
        fail_msg: This node does not reach the majority of its cluster; see 'pulsar status' on it.
        quiet: true

    # The inventory and the cluster may know a device under different names.
    - name: Find the disks that the node lacks
      ansible.builtin.shell: |
        for wanted in {{ pulsar_disks | map('quote') | join(' ') }}; do
            for own in {{ pulsar_own_paths | map('quote') | join(' ') }}; do
                for path in "$wanted" "${wanted%:*}"; do
                    [ "$path" = "$wanted" ] || [ ! -e "$wanted" ] || continue
                    if [ "$path" = "$own" ] || [ "$path" -ef "$own" ]; then continue 3; fi
                done
            done
            printf '%s\n' "$wanted"
        done
      vars:
        pulsar_own_paths: >-
          {{ pulsar_status.disks | selectattr('node', '==', pulsar_status.node) | map(attribute='path') | select | list }}
      register: pulsar_lacking
      when: pulsar_was_node and pulsar_disks | length > 0
      changed_when: false
      check_mode: false

    - name: Check these disks
      ansible.builtin.import_tasks: blank.yml
      vars:
        pulsar_new_disks: "{{ pulsar_lacking.stdout_lines | default([]) }}"

    - name: Add these disks
      ansible.builtin.command:
        argv: ["{{ pulsar_program }}", disk, add, --, "{{ item }}"]
      loop: "{{ pulsar_lacking.stdout_lines | default([]) }}"
      changed_when: true

    - name: Create the file systems
      ansible.builtin.command:
        argv: >-
          {{ [pulsar_program, 'mkfs']
             + (['--copies=' ~ item.copies] if 'copies' in item else [])
             + (['--size=' ~ item.size] if 'size' in item else [])
             + ['--', item.name | string] }}
      loop: "{{ pulsar_filesystems }}"
      when: item.name | string not in pulsar_status.filesystems | map(attribute='name')
      run_once: true
      changed_when: true
