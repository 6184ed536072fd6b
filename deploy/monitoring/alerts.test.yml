# Run with: promtool test rules alerts.test.yml
# These series describe trends. tests/tests/cluster/alerts.rs tests incidents with the metrics of real nodes.
rule_files: [alerts.yml]
tests:
  - name: The node rules fire for a failing node, and none for a healthy one
    interval: 1m
    input_series:
      - { series: 'up{instance="healthy"}', values: 1x30 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{instance="failing"}', values: 2x30 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{instance="healthy"}', values: 0x30 }
      - { series: 'warrenmq_has_quorum{instance="failing"}', values: 0x30 }
      - { series: 'warrenmq_has_quorum{instance="healthy"}', values: 1x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="failing"}', values: 20000x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="healthy"}', values: 50x30 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="failing"}', values: 1x30 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="healthy"}', values: 0x30 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="failing"}', values: 1x30 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="healthy"}', values: 0x30 }
      - { series: 'rabbitmq_disk_space_available_bytes{instance="failing"}', values: 1000-10x30 }
      - { series: 'rabbitmq_disk_space_available_bytes{instance="healthy"}', values: 1000-1x30 }
      - { series: 'rabbitmq_disk_space_available_limit_bytes{instance="failing"}', values: 50x30 }
      - { series: 'rabbitmq_disk_space_available_limit_bytes{instance="healthy"}', values: 50x30 }
      - { series: 'warrenmq_publish_confirm_seconds_bucket{instance="failing",le="1"}', values: 0+1x30 }
      - { series: 'warrenmq_publish_confirm_seconds_bucket{instance="failing",le="+Inf"}', values: 0+9x30 }
      - { series: 'warrenmq_publish_confirm_seconds_bucket{instance="healthy",le="0.01"}', values: 0+9x30 }
      - { series: 'warrenmq_publish_confirm_seconds_bucket{instance="healthy",le="+Inf"}', values: 0+9x30 }
      - { series: 'warrenmq_log_sync_seconds_bucket{instance="failing",le="1"}', values: 0+1x30 }
      - { series: 'warrenmq_log_sync_seconds_bucket{instance="failing",le="+Inf"}', values: 0+9x30 }
      - { series: 'warrenmq_log_sync_seconds_bucket{instance="healthy",le="0.01"}', values: 0+9x30 }
      - { series: 'warrenmq_log_sync_seconds_bucket{instance="healthy",le="+Inf"}', values: 0+9x30 }
      - { series: 'warrenmq_leaderless_seconds_count{instance="failing"}', values: 0+5x30 }
      - { series: 'warrenmq_leaderless_seconds_count{instance="healthy"}', values: 0x20 13x10 }
      - { series: 'rabbitmq_process_open_fds{instance="failing"}', values: 900x30 }
      - { series: 'rabbitmq_process_open_fds{instance="healthy"}', values: 100x30 }
      - { series: 'rabbitmq_process_max_fds{instance="failing"}', values: 1000x30 }
      - { series: 'rabbitmq_process_max_fds{instance="healthy"}', values: 1000x30 }
      - { series: 'rabbitmq_global_messages_unroutable_dropped_total{instance="failing"}', values: 0+1x30 }
      - { series: 'rabbitmq_global_messages_unroutable_dropped_total{instance="healthy"}', values: 7x30 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{instance="failing"}', value: 11 }

  - name: The shard move alert fires once per cluster, and only for moves that make no progress
    interval: 1m
    input_series:
      - { series: 'warrenmq_shard_moves_pending{job="blocked",instance="a"}', values: 0x9 3x80 }
      - { series: 'warrenmq_shard_moves_pending{job="blocked",instance="b"}', values: 0x9 3x80 }
      - { series: 'warrenmq_shard_moves_pending{job="moving",instance="a"}', values: 3x9 2x39 1x40 }
      - { series: 'warrenmq_shard_moves_pending{job="idle",instance="a"}', values: 0x90 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 45m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="WarrenmqShardMovesPending",job="blocked"}', value: 1 }

  - name: The backup alerts use the newest backup of any node
    interval: 1m
    input_series:
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="stale",instance="a"}', values: 1x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="stale",instance="b"}', values: 0x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="fresh",instance="a"}', values: 1x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="fresh",instance="b"}', values: 0x1440 86400x180 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="never",instance="a"}', values: 0x1620 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25h
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - { labels: '{alertname="WarrenmqBackupTooOld",job="stale"}', value: 1 }
          - { labels: '{alertname="WarrenmqNoBackup",job="never"}', value: 1 }

  - name: A healthy Helm release does not hide the incidents of another release in its namespace
    interval: 1m
    input_series:
      - { series: 'up{job="warrenmq",namespace="a",service="healthy"}', values: 1x1620 }
      - { series: 'up{job="warrenmq",namespace="a",service="down"}', values: 0x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="warrenmq",namespace="a",service="healthy"}', values: 1+60x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="warrenmq",namespace="a",service="stale"}', values: 1x1620 }
      - { series: 'warrenmq_backup_last_success_timestamp_seconds{job="warrenmq",namespace="a",service="never"}', values: 0x1620 }
    promql_expr_test:
      - expr: count by (alertname, service) (ALERTS{alertstate="firing"})
        eval_time: 27h
        exp_samples:
          - { labels: '{alertname="WarrenmqClusterDown",service="down"}', value: 1 }
          - { labels: '{alertname="WarrenmqBackupTooOld",service="stale"}', value: 1 }
          - { labels: '{alertname="WarrenmqNoBackup",service="never"}', value: 1 }
