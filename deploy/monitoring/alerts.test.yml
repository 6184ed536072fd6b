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

  - name: The alarms of a standby are warnings, and those of a voter are not
    interval: 1m
    input_series:
      - { series: 'warrenmq_standby{instance="voter"}', values: 0x30 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="voter"}', values: 1x30 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="voter"}', values: 1x30 }
      - { series: 'warrenmq_frozen_disk_alarm{instance="voter"}', values: 1x30 }
      - { series: 'warrenmq_standby{instance="memory"}', values: 1x30 }
      - { series: 'rabbitmq_alarms_memory_used_watermark{instance="memory"}', values: 1x30 }
      - { series: 'warrenmq_standby{instance="disk"}', values: 1x30 }
      - { series: 'rabbitmq_alarms_free_disk_space_watermark{instance="disk"}', values: 1x30 }
      - { series: 'warrenmq_standby{instance="frozen"}', values: 1x30 }
      - { series: 'warrenmq_frozen_disk_alarm{instance="frozen"}', values: 1x30 }
    promql_expr_test:
      - expr: count by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="WarrenmqMemoryAlarm",instance="voter"}', value: 1 }
          - { labels: '{alertname="WarrenmqDiskAlarm",instance="voter"}', value: 1 }
          - { labels: '{alertname="WarrenmqFrozenDisk",instance="voter"}', value: 1 }
          - { labels: '{alertname="WarrenmqStandbyAlarm",instance="memory"}', value: 1 }
          - { labels: '{alertname="WarrenmqStandbyAlarm",instance="disk"}', value: 1 }
          - { labels: '{alertname="WarrenmqStandbyAlarm",instance="frozen"}', value: 1 }

  - name: A disconnected standby fires one alert, and does not hide an unreachable voter
    interval: 1m
    input_series:
      - { series: 'up{instance="a"}', values: 1x90 }
      - { series: 'warrenmq_standby{instance="a"}', values: 0x90 }
      - { series: 'warrenmq_has_quorum{instance="a"}', values: 1x90 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{instance="a"}', values: 1x90 }
      - { series: 'warrenmq_standby_connected{instance="a",member="s"}', values: 0x90 }
      - { series: 'warrenmq_replication_lag_entries{instance="a",member="s"}', values: 20000x90 }
      - { series: 'warrenmq_standby{instance="b"}', values: 0x90 }
      - { series: 'warrenmq_has_quorum{instance="b"}', values: 1x90 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{instance="b"}', values: 2x90 }
      - { series: 'warrenmq_standby_connected{instance="b",member="s"}', values: 0x90 }
      - { series: 'warrenmq_replication_lag_entries{instance="b",member="s"}', values: 20000x90 }
      - { series: 'warrenmq_standby{instance="s"}', values: 1x90 }
      - { series: 'warrenmq_has_quorum{instance="s"}', values: 0x90 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{instance="s"}', values: 3x90 }
      - { series: 'warrenmq_standby_connected{instance="s",member="s"}', values: 1x90 }
      - { series: 'warrenmq_shard_moves_pending{instance="s"}', values: 2x90 }
    promql_expr_test:
      - expr: count by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="WarrenmqStandbyDisconnected",member="s"}', value: 1 }
          - { labels: '{alertname="WarrenmqNodeUnreachable",instance="b"}', value: 1 }

  - name: A standby reports the loss of all other nodes as a critical alert
    interval: 1m
    input_series:
      - { series: 'up{job="warrenmq",instance="a"}', values: 0x30 }
      - { series: 'up{job="warrenmq",instance="s"}', values: 1x30 }
      - { series: 'warrenmq_standby{job="warrenmq",instance="s"}', values: 1x30 }
      - { series: 'warrenmq_has_quorum{job="warrenmq",instance="s"}', values: 0x30 }
      - { series: 'rabbitmq_unreachable_cluster_peers_count{job="warrenmq",instance="s"}', values: 3x30 }
    promql_expr_test:
      - expr: count by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="WarrenmqNoQuorum",instance="s"}', value: 1 }

  - name: The standby lag alert fires for a large lag, and for a lag that never falls
    interval: 1m
    input_series:
      - { series: 'warrenmq_standby_connected{instance="a",member="slow"}', values: 1x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="a",member="slow"}', values: 90000-100x30 }
      - { series: 'warrenmq_standby_connected{instance="a",member="stalled"}', values: 1x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="a",member="stalled"}', values: 0+1x30 }
      - { series: 'warrenmq_standby_connected{instance="a",member="busy"}', values: 1x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="a",member="busy"}', values: 9-1x7 9-1x7 9-1x7 9-1x7 }
      - { series: 'warrenmq_standby_connected{instance="a",member="idle"}', values: 1x30 }
      - { series: 'warrenmq_replication_lag_entries{instance="a",member="idle"}', values: 0x30 }
    promql_expr_test:
      - expr: count by (alertname, instance, member) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="WarrenmqStandbyLag",member="slow"}', value: 1 }
          - { labels: '{alertname="WarrenmqStandbyLag",member="stalled"}', value: 1 }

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
