# Alerts for Shoal; docs/monitor.md explains them. Name this file under rule_files in prometheus.yml.
# They assume one job for each cluster, whose name begins with "shoal".
groups:
  - name: shoal
    rules:
      - alert: ShoalNodeDown
        expr: up{job=~"shoal.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
      - alert: ShoalAllNodesDown
        expr: max by (job) (up{job=~"shoal.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} answers scrapes."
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
          summary: "Partitions have begun again, empty or from older copies, as all copies in sync were lost."
      - alert: ShoalPartitionsDegraded
        expr: min by (job) (shoal_partitions_degraded) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions have fewer copies than they should."
      - alert: ShoalMajorityAtRisk
        expr: max by (job) (shoal_cluster_voters_up) - 1 <= max by (job) (shoal_cluster_voters) / 2
        for: 10m
        labels: { severity: critical }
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
      - alert: ShoalNodeFlapping
        expr: max by (job, member) (shoal_member_on_probation - shoal_member_slow) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} keeps losing its lease, and is on probation."
      - alert: ShoalNodeSlow
        expr: max by (job, member) (shoal_member_slow) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.member }} is far slower than the other nodes, and is on probation."
      - alert: ShoalClockWrong
        expr: abs(shoal_clock_offset_seconds) > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value }} s off the cluster's time."
      - alert: ShoalReplicationLag
        expr: shoal_replication_lag_records > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.replica }} is far behind {{ $labels.instance }}."
      # Quotas are set aside, used or not.
      - alert: ShoalMemoryNearlyFull
        expr: >-
          shoal_memory_outside_quotas_used_bytes / shoal_memory_outside_quotas_max_bytes > 0.9
          and on (job, instance) redis_instance_info{maxmemory_policy="noeviction"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts nothing, and will soon refuse writes."
      # A cache without a quota has what the quotas leave.
      - alert: ShoalQuotaNearlyFull
        expr: >-
          (shoal_cache_memory_used_bytes / (shoal_cache_memory_max_bytes > 0)
          or shoal_cache_memory_used_bytes / on (job, instance) group_left () shoal_memory_outside_quotas_max_bytes) > 0.9
          and shoal_cache_evicts == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Cache {{ $labels.cache }} evicts nothing, and is nearly full at {{ $labels.instance }}."
      # A lost node's copies are rebuilt up to 7/8 of a limit. A node's part of the data grows with its partitions,
      # but never beyond one copy of all: the last condition says that, and matters for unsharded databases.
      - alert: ShoalMemoryAtRisk
        expr: >-
          shoal_memory_outside_quotas_used_bytes / shoal_memory_outside_quotas_max_bytes
          * (shoal_partitions_after_node_loss / (shoal_partitions_served + shoal_partitions_copied > 0) > 1) > 7 / 8
          and on (job, instance) redis_instance_info{maxmemory_policy="noeviction"}
          and on (job, instance) shoal_memory_outside_quotas_max_bytes * shoal_cluster_copies * 7 / 8
          < on (job) group_left () sum by (job) (shoal_memory_outside_quotas_used_bytes)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} evicts nothing, and has no room for a lost node's copies."
      - alert: ShoalMachineNearlyFull
        expr: redis_memory_used_rss_bytes{job=~"shoal.*"} / redis_total_system_memory_bytes > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses nearly all of its machine's memory."
      - alert: ShoalMemoryNearLimit
        expr: redis_memory_used_rss_bytes / (shoal_memory_limit_bytes < redis_total_system_memory_bytes) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses nearly all the memory that its container or process may."
      # A transaction that is refused as a whole has the code EXECABORT, and a reply that is too large has OOM.
      - alert: ShoalWritesRefused
        expr: >-
          rate(redis_errors_total{job=~"shoal.*", err=~"OOM|MISCONF|NOREPLICAS"}[5m]) > 0
          unless on (job, instance) rate(shoal_refused_writes_total[5m]) == 0
          or on (job, instance) label_replace(rate(shoal_refused_writes_total[5m]) > 0, "err", "EXECABORT", "", "")
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses writes with {{ $labels.err }}."
      # One failover is over before this fires, and a stray error now and then is too little.
      - alert: ShoalRequestsFailing
        expr: rate(redis_errors_total{job=~"shoal.*", err=~"CLUSTERDOWN|UNKNOWN"}[3m]) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The clients of {{ $labels.instance }} keep getting {{ $labels.err }}."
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
      - alert: ShoalSlowRequests
        expr: histogram_quantile(0.99, rate(shoal_request_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 1 % of the {{ $labels.protocol }} requests at {{ $labels.instance }} take over 100 ms."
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
      - alert: ShoalCertificateExpiring
        expr: >-
          (label_replace(redis_tls_server_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "server", "", "")
          or label_replace(redis_tls_client_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "client", "", "")
          or label_replace(redis_tls_ca_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "ca", "", ""))
          < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days."
      - alert: ShoalCertificateNearlyExpired
        expr: >-
          (label_replace(redis_tls_server_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "server", "", "")
          or label_replace(redis_tls_client_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "client", "", "")
          or label_replace(redis_tls_ca_cert_expires_in_seconds{job=~"shoal.*"}, "certificate", "ca", "", ""))
          < 2 * 86400
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within two days, or has expired."
      # Files differ for a while during every restart in turn.
      - alert: ShoalFilesDisagree
        expr: max by (job) (shoal_cluster_files_disagree) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The nodes' files disagree on shared settings; CLUSTER STATUS names them."
