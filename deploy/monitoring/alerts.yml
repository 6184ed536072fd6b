# Prometheus alert rules. Scrape port 15692 of every node, and adjust the thresholds and durations to your workload.
# A cluster is identified by its job label and, on Kubernetes, its namespace and service labels.
# Each runbook_url is relative to the source tree. README.md shows how to make it a link.
# Validate with: promtool check rules alerts.yml
groups:
  - name: warrenmq
    rules:
      # The last term detects targets that service discovery has removed, and jobs with another name.
      - alert: WarrenmqClusterDown
        expr: >-
          max by (job, namespace, service) (up{job=~".*warrenmq.*"}) == 0
          or (group by (job, namespace, service) (last_over_time(warrenmq_has_quorum[1d])) unless on (job, namespace, service) up == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} responds to scrapes"
          action: "Start the nodes. A node serves no metrics until a majority has started: `warrenmq ctl status` shows what it waits for."
          runbook_url: docs/runbook.md#warrenmqclusterdown
      # WarrenmqStandbyDisconnected covers the connections of a standby.
      - alert: WarrenmqNodeUnreachable
        expr: >-
          (rabbitmq_unreachable_cluster_peers_count - count without (member) (warrenmq_standby_connected == 0)
          or rabbitmq_unreachable_cluster_peers_count) > 0 unless warrenmq_standby == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach {{ $value }} cluster nodes"
          action: "A node is down or there is a network partition. `warrenmq ctl cluster_status` lists the nodes. Queues stay available while a majority is connected."
          runbook_url: docs/runbook.md#warrenmqnodeunreachable
      # A node that never joined, or a member whose metrics port is unreachable. The two rules above detect neither.
      - alert: WarrenmqTargetDown
        expr: >-
          up{job=~".*warrenmq.*"} == 0 and on (job, namespace, service)
          max by (job, namespace, service) (rabbitmq_unreachable_cluster_peers_count) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not respond to scrapes, but its cluster reports no unreachable member"
          action: "Check that `warrenmq ctl cluster_status` lists the node. Then check its log and its metrics port."
          runbook_url: docs/runbook.md#warrenmqtargetdown
      # A standby fires this alert only if no node reports a majority. It can be the only node that still responds to scrapes.
      - alert: WarrenmqNoQuorum
        expr: >-
          warrenmq_has_quorum == 0
          unless (warrenmq_standby == 1 and on (job, namespace, service) warrenmq_has_quorum == 1)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of its cluster"
          action: "Start the nodes that are down, or repair the network. If they are permanently lost, follow docs/disaster-recovery.md."
          runbook_url: docs/runbook.md#warrenmqnoquorum
      - alert: WarrenmqReplicationLag
        expr: warrenmq_replication_lag_entries > 10000 unless warrenmq_standby_connected
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} lacks {{ $value | humanize }} committed log entries"
          action: "Check that the node is running, and check its disk and network. Do not stop another node until it has caught up."
          runbook_url: docs/runbook.md#warrenmqreplicationlag
      # The other nodes report a standby's connection and lag, so these two rules also work if the standby is not scraped.
      - alert: WarrenmqStandbyDisconnected
        expr: >-
          max by (job, namespace, service, member)
          (warrenmq_standby_connected == 0 and ignoring (member) (warrenmq_has_quorum == 1 and warrenmq_standby == 0))
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Standby {{ $labels.member }} is disconnected from a node of {{ $labels.job }}"
          action: "Start the standby, or repair the network. Clients are not affected, but a failover would lose the messages that it has not received."
          runbook_url: docs/runbook.md#warrenmqstandbydisconnected
      # A lag that never falls identifies a stalled standby in a cluster with little traffic.
      - alert: WarrenmqStandbyLag
        expr: >-
          max by (job, namespace, service, member) (
          (warrenmq_replication_lag_entries > 10000
          or (warrenmq_replication_lag_entries > 0 and resets(warrenmq_replication_lag_entries[10m]) == 0))
          and warrenmq_standby_connected == 1)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Standby {{ $labels.member }} lacks {{ $value | humanize }} committed log entries"
          action: "Check the standby's disk and network. Clients are not affected, but a failover would lose these entries."
          runbook_url: docs/runbook.md#warrenmqstandbylag
      - alert: WarrenmqStandbyAlarm
        expr: >-
          (rabbitmq_alarms_memory_used_watermark == 1 or rabbitmq_alarms_free_disk_space_watermark == 1 or warrenmq_frozen_disk_alarm == 1)
          and warrenmq_standby == 1
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "Standby {{ $labels.instance }} has a memory, disk or frozen disk alarm, and can fall behind"
          action: "`warrenmq ctl problems` on the standby names the alarm. Publishers are not blocked."
          runbook_url: docs/runbook.md#warrenmqstandbyalarm
      # A disconnected or lagging standby has an outdated count.
      # The count falls whenever a shard reaches its target nodes, so a series of moves that makes progress does not fire this alert.
      - alert: WarrenmqShardMovesPending
        expr: >-
          max by (job, namespace, service)
          (warrenmq_shard_moves_pending > 0 and changes(warrenmq_shard_moves_pending[30m]) == 0 unless warrenmq_standby == 1)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards of {{ $labels.job }} are not on their target nodes, and their moves do not complete"
          action: "Check `warrenmq ctl problems` and `warrenmq ctl list_shards`. Start the nodes that are down, or add disk space."
          runbook_url: docs/runbook.md#warrenmqshardmovespending
      - alert: WarrenmqMemoryAlarm
        expr: rabbitmq_alarms_memory_used_watermark == 1 unless warrenmq_standby == 1
        labels: { severity: critical }
        annotations:
          summary: "Memory alarm on {{ $labels.instance }}: publishers are blocked"
          action: "Find the queues that use memory with `warrenmq ctl list_queues name messages consumers memory`, and drain them."
          runbook_url: docs/runbook.md#warrenmqmemoryalarm
      - alert: WarrenmqDiskAlarm
        expr: rabbitmq_alarms_free_disk_space_watermark == 1 unless warrenmq_standby == 1
        labels: { severity: critical }
        annotations:
          summary: "Disk alarm on {{ $labels.instance }}: publishers are blocked"
          action: "Let consumers catch up, or add disk space for the data directory."
          runbook_url: docs/runbook.md#warrenmqdiskalarm
      - alert: WarrenmqDiskFullSoon
        expr: predict_linear(rabbitmq_disk_space_available_bytes[1h], 4 * 3600) < rabbitmq_disk_space_available_limit_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will reach its free disk space limit within four hours"
          action: "Find the growing queues with `warrenmq ctl list_queues name messages message_bytes consumers`."
          runbook_url: docs/runbook.md#warrenmqdiskfullsoon
      - alert: WarrenmqSlowConfirms
        expr: histogram_quantile(0.99, rate(warrenmq_publish_confirm_seconds_bucket[5m])) > 0.5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 publisher confirm latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "If WarrenmqSlowDisk is also firing, the disk is the cause. Otherwise check the inter-node network and the node's CPU load."
          runbook_url: docs/runbook.md#warrenmqslowconfirms
      - alert: WarrenmqSlowDisk
        expr: histogram_quantile(0.99, rate(warrenmq_log_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "p99 disk sync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Check for other load on the disk, or use a faster one. Publisher confirms wait for the syncs of the voters."
          runbook_url: docs/runbook.md#warrenmqslowdisk
      - alert: WarrenmqFrozenDisk
        expr: warrenmq_frozen_disk_alarm == 1 unless warrenmq_standby == 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} does not complete its syncs"
          action: "Check the volume and the kernel log. Send clients to other nodes."
          runbook_url: docs/runbook.md#warrenmqfrozendisk
      - alert: WarrenmqElections
        expr: increase(warrenmq_leaderless_seconds_count[15m]) > 30
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value | humanize }} leader elections in 15 minutes"
          action: "Check the logs for lost inter-node connections and paused nodes. On a slow network, raise `cluster.election_timeout`."
          runbook_url: docs/runbook.md#warrenmqelections
      - alert: WarrenmqFilesShort
        expr: rabbitmq_process_open_fds / rabbitmq_process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptors"
          action: "Raise the limit (`LimitNOFILE`), or look for a client that leaks connections."
          runbook_url: docs/runbook.md#warrenmqfilesshort
      - alert: WarrenmqNobodyConsumes
        expr: max by (job, namespace, service, vhost, queue) (warrenmq_queue_messages_without_consumers) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Queue {{ $labels.queue }} in {{ $labels.vhost }} has {{ $value | humanize }} ready messages and no consumer"
          action: "Check that the consumers are running. `warrenmq ctl list_queues name messages consumers` lists the queues."
          runbook_url: docs/runbook.md#warrenmqnobodyconsumes
      - alert: WarrenmqOldHeadMessage
        expr: max by (job, namespace, service, vhost, queue) (warrenmq_queue_head_message_age_seconds) > 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The oldest message of queue {{ $labels.queue }} in {{ $labels.vhost }} is {{ $value | humanizeDuration }} old"
          action: "Check for missing, slow or stuck consumers with `warrenmq ctl problems`."
          runbook_url: docs/runbook.md#warrenmqoldheadmessage
      - alert: WarrenmqUnroutableMessages
        expr: rate(rabbitmq_global_messages_unroutable_dropped_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping {{ $value | humanize }} unroutable messages per second"
          action: "Add the missing binding, or correct the publisher's exchange or routing key."
          runbook_url: docs/runbook.md#warrenmqunroutablemessages
      - alert: WarrenmqUnrepairedCorruption
        expr: warrenmq_corruptions_unrepaired > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has corrupt data that it could not repair"
          action: "List the files with `warrenmq ctl problems`. Start the nodes that are down, and check the disk."
          runbook_url: docs/runbook.md#warrenmqunrepairedcorruption
      - alert: WarrenmqClockSkew
        expr: warrenmq_clock_skew_seconds > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the majority by {{ $value | humanizeDuration }}"
          action: "Synchronize the clocks with NTP."
          runbook_url: docs/runbook.md#warrenmqclockskew
      - alert: WarrenmqCertificateExpiring
        expr: warrenmq_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires within 14 days, or is unreadable"
          action: "Replace the certificate."
          runbook_url: docs/runbook.md#warrenmqcertificateexpiring
      - alert: WarrenmqNoBackup
        expr: sum by (job, namespace, service) (warrenmq_backup_last_success_timestamp_seconds) == 0
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "No running node of {{ $labels.job }} has made a backup"
          action: "Schedule `warrenmq backup`, or check the output of the job that runs it."
          runbook_url: docs/runbook.md#warrenmqnobackup
      - alert: WarrenmqBackupTooOld
        expr: time() - max by (job, namespace, service) (warrenmq_backup_last_success_timestamp_seconds != 0) > 26 * 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The last successful backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old"
          action: "Check the output of the job that runs `warrenmq backup`, and the free space at its target."
          runbook_url: docs/runbook.md#warrenmqbackuptooold
