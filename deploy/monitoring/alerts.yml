# Prometheus alert rules. Scrape port 15692 of every node, and adjust the thresholds and durations to your workload.
# Validate with: promtool check rules alerts.yml
groups:
  - name: warrenmq
    rules:
      - alert: WarrenmqNodeUnreachable
        expr: rabbitmq_unreachable_cluster_peers_count > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} cluster nodes"
          action: "A node is down or there is a network partition. `warrenmq ctl cluster_status` lists the nodes. Queues stay available while a majority is connected."
      - alert: WarrenmqNoQuorum
        expr: warrenmq_has_quorum == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of its cluster"
          action: "Start the nodes that are down, or repair the network. If they are permanently lost, follow docs/disaster-recovery.md."
      - alert: WarrenmqReplicationLag
        expr: warrenmq_replication_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} lacks {{ $value | humanize }} committed log entries"
          action: "Check that the node is running, and check its disk and network. Do not stop another node until it has caught up."
      - alert: WarrenmqMemoryAlarm
        expr: rabbitmq_alarms_memory_used_watermark == 1
        labels: { severity: critical }
        annotations:
          summary: "Memory alarm on {{ $labels.instance }}: publishers are blocked"
          action: "Find the queues that use memory with `warrenmq ctl list_queues name messages consumers memory`, and drain them."
      - alert: WarrenmqDiskAlarm
        expr: rabbitmq_alarms_free_disk_space_watermark == 1
        labels: { severity: critical }
        annotations:
          summary: "Disk alarm on {{ $labels.instance }}: publishers are blocked"
          action: "Let consumers catch up, or add disk space for the data directory."
      - alert: WarrenmqDiskFullSoon
        expr: predict_linear(rabbitmq_disk_space_available_bytes[1h], 4 * 3600) < rabbitmq_disk_space_available_limit_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will reach its free disk space limit within four hours"
          action: "Find the growing queues with `warrenmq ctl list_queues name messages message_bytes consumers`."
      - alert: WarrenmqSlowConfirms
        expr: histogram_quantile(0.99, rate(warrenmq_publish_confirm_seconds_bucket[5m])) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 publisher confirm latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "If WarrenmqSlowDisk is also firing, the disk is the cause. Otherwise check the inter-node network and the node's CPU load."
      - alert: WarrenmqSlowDisk
        expr: histogram_quantile(0.99, rate(warrenmq_log_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 disk sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Check for other load on the disk, or use a faster one. Every publisher confirm waits for a sync."
      - alert: WarrenmqElections
        expr: increase(warrenmq_leaderless_seconds_count[15m]) > 30
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} leader elections in 15 minutes"
          action: "Check the logs for lost inter-node connections and paused nodes. On a slow network, raise `cluster.election_timeout`."
      - alert: WarrenmqFilesShort
        expr: rabbitmq_process_open_fds / rabbitmq_process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          action: "Raise the limit (`LimitNOFILE`), or look for a client that leaks connections."
      - alert: WarrenmqNobodyConsumes
        expr: rabbitmq_queue_messages_ready > 10000 and rabbitmq_queue_consumers == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} messages are ready on {{ $labels.instance }}, with no consumers"
          action: "Check that the consumers are running. `warrenmq ctl list_queues name messages consumers` lists the queues."
      - alert: WarrenmqUnroutableMessages
        expr: rate(rabbitmq_global_messages_unroutable_dropped_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} unroutable messages per second"
          action: "Add the missing binding, or correct the publisher's exchange or routing key."
      # Fires once a cluster has made a backup. Remove `> 0` to also alert on a cluster that has never made one.
      - alert: WarrenmqBackupTooOld
        expr: time() - (max by (job) (warrenmq_backup_last_success_timestamp_seconds) > 0) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last successful backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old"
          action: "Check the output of the job that runs `warrenmq backup`, and the free space at its target."
