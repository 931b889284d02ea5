# Alerts for Prometheus: add this file to `rule_files`, and the nodes as a job (node/docs/administration.md, "Watch").
groups:
  - name: quorumfs
    rules:
      - alert: QuorumFSNotWritable
        expr: max by (job) (quorumfs_writable) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Programs that change files wait
          description: No node sees a majority with free space. Start the nodes that are down; `quorumfs status` names them.
      - alert: QuorumFSContentLost
        expr: max by (job) (quorumfs_lost_chunks) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Some content is on no node
          description: "`GET /repair/status` names the files. Restore them, or bring back a disk that has them."
      - alert: QuorumFSNodeAway
        expr: max by (job) (quorumfs_peers_away) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node does not answer
          description: The others go on without it. `quorumfs status` says which one, and how many more may fail.
      - alert: QuorumFSRecoveredFiles
        expr: max by (job) (quorumfs_recovered_incidents) > 0
        labels: { severity: warning }
        annotations:
          summary: A mount has stored files in /quorumfs-recovered
          description: As root, move back what you want to keep, then remove the directory.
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
          summary: The disk of {{ $labels.instance }} returns wrong data
          description: Good copies replace the bad ones. Look at the disk (smartctl).
      - alert: QuorumFSHealsSlowly
        expr: quorumfs_missing_bytes > 0
        for: 12h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} lacks content for half a day"
          description: "`GET /recovery/status` says how fast it comes; --recovery-mib-per-s bounds it."
      - alert: QuorumFSLeaderChanges
        expr: max by (job) (delta(quorumfs_raft_term[30m])) > 5
        labels: { severity: warning }
        annotations:
          summary: The leader changes again and again
          description: Programs wait about a second each time. Look at the network and at the disks of the nodes.
      - alert: QuorumFSClockWrong
        expr: abs(quorumfs_clock_offset_seconds) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The clock of {{ $labels.instance }} is wrong
          description: Files get wrong times; nothing else depends on it. Install chrony.
      - alert: QuorumFSTaskFails
        expr: increase(quorumfs_task_failures_total[30m]) > 3
        labels: { severity: warning }
        annotations:
          summary: The task {{ $labels.task }} of {{ $labels.instance }} fails repeatedly
          description: Its log says why. `quorumfs debug bundle` collects what a bug report needs.
