galaxy_info:
  author: The Pulsar authors
  description: Installs Pulsar, forms a cluster, and creates and mounts its file systems
  license: MIT OR Apache-2.0
  min_ansible_version: "2.14"
dependencies: []
