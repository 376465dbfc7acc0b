pulsar_program: /usr/sbin/pulsar
pulsar_cache: /var/cache/pulsar
pulsar_kind: "{{ pulsar_package | regex_replace('^.*[.](deb|rpm|tar[.]gz)$', '\\1') }}"
pulsar_copy: "{{ pulsar_cache }}/package.{{ pulsar_kind }}"
pulsar_boot_options: _netdev,nofail,x-systemd.after=pulsard.service,x-systemd.mount-timeout=infinity

# A package restarts a running daemon by itself.
pulsar_installers:
  deb: DEBIAN_FRONTEND=noninteractive apt-get install --yes -o DPkg::Lock::Timeout=300 {{ pulsar_copy }}
  rpm: dnf install --assumeyes {{ pulsar_copy }}
  tar.gz: |
    unpacked=$(mktemp -d {{ pulsar_cache }}/unpacked.XXXXXX)
    trap 'rm -rf "$unpacked"' EXIT
    tar -xzf {{ pulsar_copy }} -C "$unpacked" --strip-components 1
    "$unpacked/pulsar" install
    if systemctl is-active --quiet pulsard; then {{ pulsar_program }} restart; fi
# The link comes last, so the next run repeats an installation that has failed.
pulsar_installation: |
  set -e
  {{ pulsar_installers[pulsar_kind] }}
  ln -f {{ pulsar_copy }} {{ pulsar_cache }}/installed

# Whether this host was a node when the run began.
pulsar_was_node: "{{ inventory_hostname in pulsar_nodes }}"

# Each value is joined to its option, so that none can become an option such as --overwrite.
pulsar_node_options: >-
  {{ ['--start']
     + (['--name=' ~ pulsar_name] if pulsar_name else [])
     + (['--listen=' ~ pulsar_listen] if pulsar_listen else [])
     + pulsar_disks | map('regex_replace', '^', '--disk=') | list }}
