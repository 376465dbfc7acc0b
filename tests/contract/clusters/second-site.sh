#!/bin/sh
# Stands for ssh in a stored cluster, as the link DIR/bin/second-site. It runs the command here, with DIR/copy in place of /copy. So
# the stored order of the replication names no directory of the cluster.
set -eu
dir=$(dirname "$(dirname "$0")")
until [ "$1" = -- ]; do shift; done
shift 2
PULSAR_CONFIG=$dir/state/n1/pulsar.toml exec sh -c "$(echo "$*" | sed "s|'/copy'|'$dir/copy'|")"
