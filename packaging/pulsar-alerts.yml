# Alert rules for Prometheus. They expect a job named "pulsar" that scrapes all nodes (docs/operate/monitoring.md).
groups:
  - name: pulsar
    rules:
      - alert: PulsarDaemonSilent
        expr: up{job="pulsar"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} does not answer.
          description: Run 'pulsar status' on that machine, and check its setting 'http'.

      - alert: PulsarAllDaemonsSilent
        expr: max(up{job="pulsar"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No Pulsar daemon answers.
          description: Check the machines and the network.

      - alert: PulsarNodeCutOff
        expr: pulsar_in_majority == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} cannot reach the majority, so its programs wait.
          description: Check the network, and start the other nodes.

      - alert: PulsarDataUnavailable
        expr: max by (cluster) (pulsar_health) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Programs cannot read or write some data of cluster {{ $labels.cluster }}.
          description: Run 'pulsar status'. It names the cause and the remedy.

      - alert: PulsarDataLost
        expr: max by (cluster) (pulsar_problem{code="data_lost"}) > 0
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has lost data or locks of programs.
          description: Run 'pulsar losses', and check the files. 'pulsar losses ack' then ends this alert.

      - alert: PulsarStalled
        expr: pulsar_stalled_seconds > 0
        labels: {severity: critical}
        annotations:
          summary: Work on node {{ $labels.node }} has stalled.
          description: Run 'pulsar status'. It names what waits for whom.

      - alert: PulsarServiceDown
        expr: min by (cluster, name) (max by (cluster, name, seat) (pulsar_seat_up)) < max by (cluster, name) (pulsar_seat_wanted)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Service {{ $labels.name }} does not run.
          description: Run 'pulsar status'. It names the cause.

      - alert: PulsarServiceRestarts
        expr: max by (cluster, name) (increase(pulsar_seat_starts_total[1h])) > 5
        labels: {severity: warning}
        annotations:
          summary: Service {{ $labels.name }} keeps starting anew.
          description: Run 'pulsar events' on its node. For a program, 'pulsar ha logs {{ $labels.name }}' shows more.

      - alert: PulsarStoreFilling
        expr: max by (cluster, name) (pulsar_kv_bytes / pulsar_kv_max_bytes) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Store {{ $labels.name }} will soon refuse writes.
          description: Delete keys, or raise max_memory with 'pulsar apply'.

      - alert: PulsarNodeDown
        expr: min by (cluster, node) (pulsar_node_up) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is down.
          description: Start pulsard there. If the machine is lost, run 'pulsar node remove'.

      - alert: PulsarSevereProblem
        expr: max by (cluster, code) (pulsar_problem) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has the problem {{ $labels.code }}.
          description: Run 'pulsar status'. It names the cause and the remedy.

      - alert: PulsarProblem
        expr: max by (cluster, code) (pulsar_problem{code!~"data_lost|node_down|replica_lags|resync"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has the problem {{ $labels.code }}.
          description: Run 'pulsar status'. It names the cause and the remedy.

      - alert: PulsarReplicationStopped
        expr: max by (cluster, fs, target) (pulsar_replica_state{state=~"failing|late"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The copy of {{ $labels.fs }} at {{ $labels.target }} is failing or late.
          description: Run 'pulsar replicate status'. It names the cause.

      - alert: PulsarReplicaDegraded
        expr: max by (cluster, fs, target) (pulsar_replica_state{state="degraded"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The copy of {{ $labels.fs }} at {{ $labels.target }} lacks files, owners or attributes.
          description: Run 'pulsar replicate verify {{ $labels.fs }}'. It names the files.

      - alert: PulsarPathLossy
        expr: avg_over_time(pulsar_path_loss_ratio[10m]) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.peer }} misses packets of node {{ $labels.node }}.
          description: Check the cable, the network card and the switch port of the node that such paths share.

      - alert: PulsarCopiesBehind
        expr: max by (cluster) (pulsar_copies_behind) > 0
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} has had outdated copies for 12 hours.
          description: Run 'pulsar status'. It names the cause and the remedy.

      - alert: PulsarDiskErrors
        expr: sum by (cluster, node, disk) (increase(pulsar_disk_errors_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: Disk {{ $labels.disk }} on node {{ $labels.node }} has new errors.
          description: Run 'pulsar scrub start'. If the numbers keep growing, replace the disk.

      - alert: PulsarFileSystemAlmostFull
        expr: max by (cluster, fs) (pulsar_fs_used_bytes / pulsar_fs_size_bytes) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: File system {{ $labels.fs }} is more than 90 % full.
          description: Remove files, or add space.

      - alert: PulsarQuotaAlmostFull
        expr: max by (cluster, fs) (pulsar_quotas_almost_full) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: In file system {{ $labels.fs }}, {{ $value }} of the quotas are more than 90 % full.
          description: Run 'pulsar quota list {{ $labels.fs }}'. Remove files, or raise the limit with 'pulsar quota set'.

      - alert: PulsarSlowDisks
        expr: histogram_quantile(0.99, rate(pulsar_op_duration_seconds_bucket{layer="disks"}[5m])) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A disk of node {{ $labels.node }} often takes more than a second for a {{ $labels.op }}.
          description: Run 'pulsar top' there, and check the kernel log.
