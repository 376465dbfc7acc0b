- name: Upgrade a node, and leave the others alone if that fails
  any_errors_fatal: true
  when: not ansible_check_mode
  block:
    - name: Wait until the cluster is healthy
      ansible.builtin.command:
        argv: ["{{ pulsar_program }}", status, -x, --probe]
      register: pulsar_health
      until: pulsar_health.rc == 0
      retries: "{{ pulsar_health_timeout | int // 5 }}"
      delay: 5
      changed_when: false

    - name: Install the package, which restarts the daemon
      ansible.builtin.shell: "{{ pulsar_installation }}"
      changed_when: true
