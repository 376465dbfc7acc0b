- name: Create the cluster
  when: pulsar_nodes == []
  run_once: true
  block:
    - name: Make sure that no host has a cluster already
      ansible.builtin.assert:
        that: pulsar_silent == []
        fail_msg: >-
          No cluster was created, because these hosts do not answer and may have one:
          {{ pulsar_silent | join(', ') }}. Start them, or take them out of the inventory.
        quiet: true

    # The command prints a join token, which no log may show.
    - name: Run pulsar init
      ansible.builtin.command:
        argv: "{{ [pulsar_program, 'init', '--cluster=' ~ pulsar_cluster] + pulsar_node_options }}"
      register: pulsar_init
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report a refusal of pulsar init
      ansible.builtin.fail:
        msg: "{{ pulsar_init.stderr | default(pulsar_init.msg) }}"
      when: pulsar_init.rc != 0

    - name: Remember the first node
      ansible.builtin.set_fact:
        pulsar_founder: "{{ inventory_hostname }}"

- name: Join the cluster
  when: not pulsar_was_node and inventory_hostname != pulsar_inviter
  vars:
    pulsar_inviter: "{{ pulsar_nodes[0] if pulsar_nodes else pulsar_founder }}"
  block:
    - name: Get a token for this host
      ansible.builtin.command:
        argv: ["{{ pulsar_program }}", token, --uses=1, --valid=1h]
      delegate_to: "{{ pulsar_inviter }}"
      register: pulsar_token
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report a refusal of pulsar token
      ansible.builtin.fail:
        msg: "{{ pulsar_inviter }} gives no token: {{ pulsar_token.stderr | default(pulsar_token.msg) }}"
      when: pulsar_token.rc != 0

    - name: Run pulsar join
      ansible.builtin.command:
        argv: "{{ [pulsar_program, 'join'] + pulsar_node_options }}"
        stdin: "{{ pulsar_token.stdout }}"
      throttle: 1
      register: pulsar_join
      changed_when: true
      failed_when: false
      no_log: true

    - name: Report a refusal of pulsar join
      ansible.builtin.fail:
        msg: "{{ pulsar_join.stderr | default(pulsar_join.msg) }}"
      when: pulsar_join.rc != 0
