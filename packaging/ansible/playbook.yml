# Makes the hosts of the group 'pulsar' a cluster: ansible-playbook -i inventory.yml playbook.yml
- name: Set up the Pulsar cluster
  hosts: pulsar
  become: true
  gather_facts: false
  roles:
    - pulsar
