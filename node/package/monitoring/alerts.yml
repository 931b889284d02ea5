# Prometheus alerts. Add this file to `rule_files`, and scrape the nodes as one job (see node/docs/monitoring.md).
# Where a metric has two names, the rules and grafana.json use the older one, which nodes of every release export.
groups:
  - name: quorumfs
    rules:
      - alert: QuorumFSNotWritable
        expr: max by (job) (quorumfs_writable) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster cannot accept writes
          description: No node can reach a majority with free space. Run `quorumfs status`, then start the nodes that are down or free some space.
      - alert: QuorumFSContentLost
        expr: max by (job) (quorumfs_lost_chunks) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Some file data has no intact replica
          description: "`GET /repair/status` lists the affected files. Restore them from a backup, or bring back a disk that holds their data."
      - alert: QuorumFSNodeAway
        expr: max by (job) (quorumfs_peers_away) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node is unreachable
          description: Run `quorumfs status` to see which node is unreachable and how many more failures the cluster tolerates.
      - alert: QuorumFSRecoveredFiles
        expr: max by (job) (quorumfs_recovered_incidents) > 0
        labels: { severity: warning }
        annotations:
          summary: A mount saved changes that it could not apply in /quorumfs-recovered
          description: As root, move back the files that you want to keep, then remove the directory.
      - alert: QuorumFSDiskNearlyFull
        expr: quorumfs_space_available_bytes / quorumfs_space_capacity_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full
          description: Delete files, or add nodes.
      - alert: QuorumFSBadCopies
        expr: increase(quorumfs_corrupt_copies_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} returned corrupt data
          description: Corrupt replicas are repaired from healthy ones automatically. Check the disk, for example with smartctl.
      - alert: QuorumFSHealsSlowly
        expr: quorumfs_missing_bytes > 0
        for: 12h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been missing replicas for 12 hours"
          description: "`GET /recovery/status` shows the recovery rate, which --recovery-mib-per-s limits."
      - alert: QuorumFSLeaderChanges
        expr: max by (job) (delta(quorumfs_raft_term[30m])) > 5
        labels: { severity: warning }
        annotations:
          summary: The leader changes frequently
          description: Each election pauses applications for about a second. Check the network and the nodes' disks.
      - alert: QuorumFSClockWrong
        expr: abs(quorumfs_clock_offset_seconds) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.instance }} is off by more than a second
          description: File timestamps will be wrong, but consistency is not affected. Install an NTP client such as chrony.
      - alert: QuorumFSTaskFails
        expr: increase(quorumfs_task_failures_total[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: The task {{ $labels.task }} of {{ $labels.instance }} fails repeatedly
          description: See the node's log for the cause. `quorumfs debug bundle` collects diagnostics for a bug report.
