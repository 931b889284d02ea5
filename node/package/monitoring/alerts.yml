# Prometheus alerts. Add this file to `rule_files`, and scrape the nodes as one job (see node/docs/operations.md).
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
          summary: A mount saved changes that it could not apply in a directory quorumfs-recovered
          description: As root, move back the files that you want to keep, then remove the directory.
      - alert: QuorumFSBackupOverdue
        expr: min by (job, backup) (quorumfs_backup_overdue) == 1
        labels: { severity: warning }
        annotations:
          summary: The backup {{ $labels.backup }} has not succeeded for two intervals
          description: "`quorumfs backup list` shows its last error."
      - alert: QuorumFSDiskNearlyFull
        expr: quorumfs_space_available_bytes / quorumfs_space_capacity_bytes < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full
          description: Delete files, or add disks or nodes.
      - alert: QuorumFSDiskLost
        expr: quorumfs_disk_lost == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The disk {{ $labels.path }} of {{ $labels.instance }} has failed or is missing
          description: The node fetches its data again. Run `quorumfs disk list` on that node for the cause and the remedy.
      - alert: QuorumFSClusterNearlyFull
        expr: min by (job) (quorumfs_cluster_fully_replicated_bytes / quorumfs_cluster_capacity_bytes) < 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Little space is left for data with all its replicas
          description: Run `quorumfs status` to see which node limits the space. Add a disk or a node, or delete files.
      - alert: QuorumFSWitnessInUse
        expr: max by (job) (quorumfs_witness_needed) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Writes depend on the free space of a witness
          description: Writes fail when the witness is full. Start the node that is down; `quorumfs status` shows the remaining space.
      - alert: QuorumFSZoneAtRisk
        expr: max by (job) (quorumfs_zone_may_fail) == 0 and max by (job) (max_over_time(quorumfs_zone_may_fail[7d])) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The cluster no longer survives the failure of every zone
          description: Run `quorumfs status` to see which zones must not fail.
      - alert: QuorumFSRebalanceWaiting
        expr: max by (job) (quorumfs_rebalance_waiting) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A rebalance or rebuild cannot continue
          description: Run `quorumfs layout` for the cause and the remedy.
      - alert: QuorumFSBadCopies
        expr: increase(quorumfs_corrupt_copies_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: The disk of {{ $labels.instance }} returned corrupt data
          description: Corrupt replicas are repaired from healthy ones automatically. Check the disk, for example with smartctl.
      - alert: QuorumFSNeedsRepair
        expr: max by (job, code, node) (quorumfs_problem{code=~"history_diverged|disk_errors|node_inactive|recovery_unfinished|http_certificate_unusable"}) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The cluster has the problem {{ $labels.code }}
          description: Run `quorumfs status` for the cause and the remedy.
      - alert: QuorumFSHealsSlowly
        # A node that takes over data in a long rebalance is missing some of it all the time.
        expr: quorumfs_missing_bytes > 0 unless (quorumfs_rebalance_remaining_groups > 0 and quorumfs_healthy == 1)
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
