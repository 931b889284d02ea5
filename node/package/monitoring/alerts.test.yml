# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      # The third node dies after ten minutes, the second after twenty.
      - { series: 'quorumfs_peers_away{job="quorumfs", instance="a"}', values: "0x10 1x10 2x20" }
      - { series: 'quorumfs_writable{job="quorumfs", instance="a"}', values: "1x21 0x20" }
      - { series: 'quorumfs_writable{job="quorumfs", instance="b"}', values: "1x21" }
    alert_rule_test:
      - eval_time: 9m
        alertname: QuorumFSNodeAway
        exp_alerts: []
      - eval_time: 17m
        alertname: QuorumFSNodeAway
        exp_alerts:
          - exp_labels: { severity: warning, job: quorumfs }
            exp_annotations:
              summary: A node is unreachable
              description: Run `quorumfs status` to see which node is unreachable and how many more failures the cluster tolerates.
      - eval_time: 17m
        alertname: QuorumFSNotWritable
        exp_alerts: []
      - eval_time: 30m
        alertname: QuorumFSNotWritable
        exp_alerts:
          - exp_labels: { severity: critical, job: quorumfs }
            exp_annotations:
              summary: The cluster cannot accept writes
              description: No node can reach a majority with free space. Run `quorumfs status`, then start the nodes that are down or free some space.
  - interval: 1m
    input_series:
      - { series: 'quorumfs_corrupt_copies_total{job="quorumfs", instance="b"}', values: "0x30 1x60" }
    alert_rule_test:
      - eval_time: 20m
        alertname: QuorumFSBadCopies
        exp_alerts: []
      - eval_time: 40m
        alertname: QuorumFSBadCopies
        exp_alerts:
          - exp_labels: { severity: warning, job: quorumfs, instance: b }
            exp_annotations:
              summary: The disk of b returned corrupt data
              description: Corrupt replicas are repaired from healthy ones automatically. Check the disk, for example with smartctl.
  - interval: 1m
    input_series:
      - { series: 'quorumfs_disk_lost{job="quorumfs", instance="a", path="/mnt/1"}', values: "0x60" }
      - { series: 'quorumfs_disk_lost{job="quorumfs", instance="a", path="/mnt/2"}', values: "0x10 1x50" }
      - { series: 'quorumfs_zone_may_fail{job="quorumfs", instance="a"}', values: "1x10 0x50" }
      # A cluster that could never lose a zone raises no alert.
      - { series: 'quorumfs_zone_may_fail{job="no-zones", instance="b"}', values: "0x60" }
    alert_rule_test:
      - eval_time: 45m
        alertname: QuorumFSDiskLost
        exp_alerts:
          - exp_labels: { severity: warning, job: quorumfs, instance: a, path: /mnt/2 }
            exp_annotations:
              summary: The disk /mnt/2 of a has failed or is missing
              description: The node fetches its data again. Run `quorumfs disk list` on that node for the cause and the remedy.
      - eval_time: 45m
        alertname: QuorumFSZoneAtRisk
        exp_alerts:
          - exp_labels: { severity: warning, job: quorumfs }
            exp_annotations:
              summary: The cluster no longer survives the failure of every zone
              description: Run `quorumfs status` to see which zones must not fail.
  - interval: 1m
    input_series:
      - { series: 'quorumfs_problem{job="quorumfs", instance="a", code="history_diverged", node="3"}', values: "1x20" }
      - { series: 'quorumfs_problem{job="quorumfs", instance="b", code="history_diverged", node="3"}', values: "1x20" }
      - { series: 'quorumfs_problem{job="quorumfs", instance="a", code="node_healing", node="2"}', values: "1x20" }
    alert_rule_test:
      - eval_time: 10m
        alertname: QuorumFSNeedsRepair
        exp_alerts:
          - exp_labels: { severity: warning, job: quorumfs, code: history_diverged, node: "3" }
            exp_annotations:
              summary: The cluster has the problem history_diverged
              description: Run `quorumfs status` for the cause and the remedy.
