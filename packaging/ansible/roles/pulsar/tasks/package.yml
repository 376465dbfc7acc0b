- name: Make a directory for the package
  ansible.builtin.file:
    path: "{{ pulsar_cache }}"
    state: directory
    mode: "0755"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ pulsar_package }}"
    dest: "{{ pulsar_copy }}"
    mode: "0644"

- name: Compare it with the installed one
  ansible.builtin.shell: |
    if [ ! -x {{ pulsar_program }} ]; then echo absent
    elif cmp -s {{ pulsar_copy }} {{ pulsar_cache }}/installed; then echo same
    else echo other
    fi
  register: pulsar_installed
  changed_when: false
  check_mode: false

- name: Install it where no daemon runs
  ansible.builtin.shell: "{{ pulsar_installation }}"
  when: pulsar_installed.stdout == 'absent' or (pulsar_installed.stdout == 'other' and not pulsar_was_node)
  changed_when: true

- name: Run the daemon of each node
  ansible.builtin.systemd:
    name: pulsard
    state: started
    enabled: true
  when: pulsar_was_node

# Ansible finishes each pass of this loop before it begins the next.
- name: Upgrade one node at a time
  ansible.builtin.include_tasks: upgrade.yml
  loop: "{{ ansible_play_batch }}"
  loop_control:
    loop_var: pulsar_turn
  when: pulsar_turn == inventory_hostname and pulsar_was_node and pulsar_installed.stdout == 'other'
