# Alerts for Shoal; docs/monitor.md explains them. Name this file under rule_files in prometheus.yml.
# They assume one job for each cluster, whose name begins with "shoal".
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: up{job=~"shoal.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
      - alert: ShoalNodeNotReady
        expr: shoal_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} serves no clients; /health/ready says why."
      - alert: ShoalPartitionsUnserved
        expr: min by (job) (shoal_partitions_unserved) > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Nobody serves {{ $value }} of the 256 partitions."
      - alert: ShoalPartitionsLost
        expr: sum by (job) (increase(shoal_partitions_begun_empty_total[30m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "Partitions have begun again, empty, as all their copies were lost."
      - alert: ShoalPartitionsDegraded
        expr: min by (job) (shoal_partitions_degraded) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have fewer copies than they should."
      - alert: ShoalMajorityAtRisk
        expr: max by (job) (shoal_cluster_voters_up) - 1 <= max by (job) (shoal_cluster_voters) / 2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one more voter would stop the cluster."
      - alert: ShoalZoneCritical
        expr: min by (job) (shoal_zones_critical) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one zone would stop the cluster or lose keys."
      - alert: ShoalFrequentFailovers
        expr: max by (job) (increase(shoal_failovers_total[30m])) > 3
        labels: { severity: warning }
        annotations:
          summary: "Nodes fail again and again, or are too slow to renew their leases."
      - alert: ShoalReplicationLag
        expr: shoal_replication_lag_records > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.replica }} is far behind {{ $labels.instance }}."
      - alert: ShoalMemoryNearlyFull
        expr: >-
          redis_memory_used_bytes{job=~"shoal.*"} / (redis_memory_max_bytes > 0) > 0.9
          and on (job, instance) redis_instance_info{maxmemory_policy="noeviction"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts nothing, and will soon refuse writes."
      - alert: ShoalMachineNearlyFull
        expr: redis_memory_used_rss_bytes{job=~"shoal.*"} / redis_total_system_memory_bytes > 0.9
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} uses nearly all of its machine's memory."
      - alert: ShoalWritesRefused
        expr: rate(redis_errors_total{job=~"shoal.*", err=~"OOM|MISCONF|NOREPLICAS"}[5m]) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes with {{ $labels.err }}."
      - alert: ShoalSnapshotFailed
        expr: redis_rdb_last_bgsave_status{job=~"shoal.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} could not save a snapshot."
      - alert: ShoalLogFailed
        expr: redis_aof_last_write_status{job=~"shoal.*"} == 0 or redis_aof_last_bgrewrite_status{job=~"shoal.*"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write or compact its append-only log."
      - alert: ShoalSlowCommands
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le)
          (rate(shoal_command_duration_seconds_bucket[5m]))) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1 % of the commands at {{ $labels.instance }} run for over 10 ms."
      - alert: ShoalWorkersSaturated
        expr: (rate(redis_cpu_user_seconds_total[5m]) + rate(redis_cpu_sys_seconds_total[5m])) / shoal_workers > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The workers of {{ $labels.instance }} are hardly ever idle."
      - alert: ShoalConnectionsNearLimit
        expr: redis_connected_clients{job=~"shoal.*"} / redis_config_maxclients > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to maxclients."
      - alert: ShoalUpstreamFailing
        expr: shoal_upstream_server_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.server }} does not answer {{ $labels.instance }}."
      - alert: ShoalImportInterrupted
        expr: shoal_import_link_up == 0 or shoal_import_lag_seconds > 60
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The import or standby does not keep up with its source."
