# The file to install, on the machine that runs Ansible: a .deb, an .rpm or a .tar.gz.
pulsar_package: ""
# The group of the inventory that has all nodes of this cluster, and no others.
pulsar_group: pulsar

# These three count only when the cluster or the node is created.
pulsar_cluster: pulsar
# The node's name. Without one, it takes its hostname.
pulsar_name: ""
# The address at which the other nodes reach this one. A machine with several addresses needs it.
pulsar_listen: ""

# This node's disks: devices, or files as PATH:SIZE.
pulsar_disks: []
# Each has a name, and may have copies and a size. They count only when the file system is created.
pulsar_filesystems: []
# Each has an fs and a path, and may have options, such as "nosuid,nodev".
pulsar_mounts: []

# The seconds that an upgrade waits for a healthy cluster before each node.
pulsar_health_timeout: 600
