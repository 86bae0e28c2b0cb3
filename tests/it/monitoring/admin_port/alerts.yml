# For `promtool test rules`. In each case, things are fine or harmless for 40 minutes, and go wrong afterwards.
rule_files:
  - ../../../../conf/prometheus-alerts.yml
tests:
  - name: a node of ours stops answering
    interval: 1m
    input_series:
      - { series: 'up{job="shoal", instance="a"}', values: 1x40 0x39 }
      - { series: 'up{job="other", instance="a"}', values: 0x80 }
    alert_rule_test:
      - { alertname: ShoalNodeDown, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalNodeDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a does not answer scrapes." }
  - name: the last node stops answering
    interval: 1m
    input_series:
      - { series: 'up{job="shoal", instance="a"}', values: 1x40 0x39 }
      - { series: 'up{job="shoal", instance="b"}', values: 0x80 }
    alert_rule_test:
      - { alertname: ShoalAllNodesDown, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalAllNodesDown
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal }
            exp_annotations: { summary: "No node of shoal answers scrapes." }
  - name: a node takes too long to start
    interval: 1m
    input_series:
      - { series: 'shoal_ready{job="shoal", instance="a"}', values: 1x37 0x42 }
    alert_rule_test:
      - { alertname: ShoalNodeNotReady, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalNodeNotReady
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a }
            exp_annotations: { summary: "a serves no clients; /health/ready says why." }
  - name: all nodes agree that partitions are unserved
    interval: 1m
    input_series:
      - { series: 'shoal_partitions_unserved{job="shoal", instance="a"}', values: 0x40 85x39 }
      - { series: 'shoal_partitions_unserved{job="shoal", instance="b"}', values: 256x80 }
    alert_rule_test:
      - { alertname: ShoalPartitionsUnserved, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalPartitionsUnserved
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal }
            exp_annotations: { summary: "Nobody serves 85 of the 256 partitions." }
  - name: partitions begin empty
    interval: 1m
    input_series:
      - { series: 'shoal_partitions_begun_empty_total{job="shoal", instance="a"}', values: 3x40 9x39 }
    alert_rule_test:
      - { alertname: ShoalPartitionsLost, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalPartitionsLost
        eval_time: 41m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal }
            exp_annotations: { summary: "Partitions have begun again, empty or from older copies, as all copies in sync were lost." }
  - name: copies are not rebuilt
    interval: 1m
    input_series:
      - { series: 'shoal_partitions_degraded{job="shoal", instance="a"}', values: 0x35 85x44 }
    alert_rule_test:
      - { alertname: ShoalPartitionsDegraded, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalPartitionsDegraded
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal }
            exp_annotations: { summary: "85 partitions have fewer copies than they should." }
  - name: a second of five voters is lost
    interval: 1m
    input_series:
      - { series: 'shoal_cluster_voters{job="shoal", instance="a"}', values: 5x80 }
      - { series: 'shoal_cluster_voters_up{job="shoal", instance="a"}', values: 4x40 3x39 }
    alert_rule_test:
      - { alertname: ShoalMajorityAtRisk, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMajorityAtRisk
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal }
            exp_annotations: { summary: "The loss of one more voter would stop the cluster." }
  - name: one zone has too much
    interval: 1m
    input_series:
      - { series: 'shoal_zones_critical{job="shoal", instance="a"}', values: 0x40 1x39 }
    alert_rule_test:
      - { alertname: ShoalZoneCritical, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalZoneCritical
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal }
            exp_annotations: { summary: "The loss of one zone would stop the cluster or lose keys." }
  - name: one failover is followed by many
    interval: 1m
    input_series:
      - { series: 'shoal_failovers_total{job="shoal", instance="a"}', values: 0x30 1x9 2+1x39 }
    alert_rule_test:
      - { alertname: ShoalFrequentFailovers, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalFrequentFailovers
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal }
            exp_annotations: { summary: "Nodes fail again and again, or are too slow to renew their leases." }
  - name: one node flaps, and another is slow
    interval: 1m
    input_series:
      - { series: 'shoal_member_on_probation{job="shoal", instance="a", member="b"}', values: 0x40 1x39 }
      - { series: 'shoal_member_slow{job="shoal", instance="a", member="b"}', values: 0x80 }
      - { series: 'shoal_member_on_probation{job="shoal", instance="a", member="c"}', values: 0x40 1x39 }
      - { series: 'shoal_member_slow{job="shoal", instance="a", member="c"}', values: 0x40 1x39 }
    alert_rule_test:
      - { alertname: ShoalNodeFlapping, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalNodeFlapping
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, member: b }
            exp_annotations: { summary: "b keeps losing its lease, and is on probation." }
      - { alertname: ShoalNodeSlow, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalNodeSlow
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, member: c }
            exp_annotations: { summary: "c is far slower than the other nodes, and is on probation." }
  - name: a clock is set back
    interval: 1m
    input_series:
      - { series: 'shoal_clock_offset_seconds{job="shoal", instance="a"}', values: 0.5x40 -3600x39 }
    alert_rule_test:
      - { alertname: ShoalClockWrong, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalClockWrong
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "The clock of a is 3600 s off the cluster's time." }
  - name: a replica falls behind
    interval: 1m
    input_series:
      - { series: 'shoal_replication_lag_records{job="shoal", instance="a", replica="b"}', values: 9000x40 11000x39 }
    alert_rule_test:
      - { alertname: ShoalReplicationLag, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalReplicationLag
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a, replica: b }
            exp_annotations: { summary: "b is far behind a." }
  - name: a node fills up, beside one that evicts and one without a limit
    interval: 1m
    input_series:
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="a"}', values: 85x40 95x39 }
      - { series: 'shoal_memory_outside_quotas_max_bytes{job="shoal", instance="a"}', values: 100x80 }
      - { series: 'redis_instance_info{job="shoal", instance="a", maxmemory_policy="noeviction"}', values: 1x80 }
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="b"}', values: 99x80 }
      - { series: 'shoal_memory_outside_quotas_max_bytes{job="shoal", instance="b"}', values: 100x80 }
      - { series: 'redis_instance_info{job="shoal", instance="b", maxmemory_policy="allkeys-lru"}', values: 1x80 }
      - { series: 'redis_instance_info{job="shoal", instance="c", maxmemory_policy="noeviction"}', values: 1x80 }
    alert_rule_test:
      - { alertname: ShoalMemoryNearlyFull, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMemoryNearlyFull
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a evicts nothing, and will soon refuse writes." }
  - name: the quotas are full at first, and later what they leave
    interval: 1m
    input_series:
      - { series: 'redis_memory_used_bytes{job="shoal", instance="a"}', values: 91x40 19x39 }
      - { series: 'redis_memory_max_bytes{job="shoal", instance="a"}', values: 100x80 }
      - { series: 'redis_instance_info{job="shoal", instance="a", maxmemory_policy="noeviction"}', values: 1x80 }
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="a"}', values: 11x40 19x39 }
      - { series: 'shoal_memory_outside_quotas_max_bytes{job="shoal", instance="a"}', values: 20x80 }
    alert_rule_test:
      - { alertname: ShoalMemoryNearlyFull, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMemoryNearlyFull
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a evicts nothing, and will soon refuse writes." }
  - name: caches with and without a quota fill up, beside one that evicts
    interval: 1m
    input_series:
      - { series: 'shoal_cache_memory_used_bytes{job="shoal", instance="a", cache="sessions"}', values: 85x40 95x39 }
      - { series: 'shoal_cache_memory_max_bytes{job="shoal", instance="a", cache="sessions"}', values: 100x80 }
      - { series: 'shoal_cache_evicts{job="shoal", instance="a", cache="sessions"}', values: 0x80 }
      - { series: 'shoal_cache_memory_used_bytes{job="shoal", instance="a", cache="pages"}', values: 100x80 }
      - { series: 'shoal_cache_memory_max_bytes{job="shoal", instance="a", cache="pages"}', values: 100x80 }
      - { series: 'shoal_cache_evicts{job="shoal", instance="a", cache="pages"}', values: 1x80 }
      - { series: 'shoal_cache_memory_used_bytes{job="shoal", instance="a", cache="queues"}', values: 100x80 }
      - { series: 'shoal_cache_memory_max_bytes{job="shoal", instance="a", cache="queues"}', values: 0x80 }
      - { series: 'shoal_cache_evicts{job="shoal", instance="a", cache="queues"}', values: 0x80 }
      - { series: 'shoal_memory_outside_quotas_max_bytes{job="shoal", instance="a"}', values: 200x40 105x39 }
    alert_rule_test:
      - { alertname: ShoalQuotaNearlyFull, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalQuotaNearlyFull
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a, cache: sessions }
            exp_annotations: { summary: "Cache sessions evicts nothing, and is nearly full at a." }
          - exp_labels: { severity: warning, job: shoal, instance: a, cache: queues }
            exp_annotations: { summary: "Cache queues evicts nothing, and is nearly full at a." }
  - name: three nodes pass 7/12 of their memory
    interval: 1m
    input_series:
      - { series: 'shoal_cluster_copies{job="shoal", instance="a"}', values: 2x80 }
      - { series: 'shoal_partitions_served{job="shoal", instance="a"}', values: 85x80 }
      - { series: 'shoal_partitions_copied{job="shoal", instance="a"}', values: 86x80 }
      - { series: 'shoal_partitions_after_node_loss{job="shoal", instance="a"}', values: 256x80 }
      - { series: 'redis_instance_info{job="shoal", instance="a", maxmemory_policy="noeviction"}', values: 1x80 }
      - { series: 'shoal_memory_outside_quotas_max_bytes{job="shoal", instance="a"}', values: 100x80 }
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="a"}', values: 56x40 61x39 }
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="b"}', values: 56x40 61x39 }
      - { series: 'shoal_memory_outside_quotas_used_bytes{job="shoal", instance="c"}', values: 56x40 61x39 }
    alert_rule_test:
      - { alertname: ShoalMemoryAtRisk, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMemoryAtRisk
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a evicts nothing, and has no room for a lost node's copies." }
  - name: a machine fills up
    interval: 1m
    input_series:
      - { series: 'redis_memory_used_rss_bytes{job="shoal", instance="a"}', values: 85x40 95x39 }
      - { series: 'redis_total_system_memory_bytes{job="shoal", instance="a"}', values: 100x80 }
    alert_rule_test:
      - { alertname: ShoalMachineNearlyFull, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMachineNearlyFull
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a uses nearly all of its machine's memory." }
  - name: a container fills up, beside a full machine
    interval: 1m
    input_series:
      - { series: 'redis_memory_used_rss_bytes{job="shoal", instance="a"}', values: 85x40 95x39 }
      - { series: 'shoal_memory_limit_bytes{job="shoal", instance="a"}', values: 100x80 }
      - { series: 'redis_total_system_memory_bytes{job="shoal", instance="a"}', values: 1000x80 }
      - { series: 'redis_memory_used_rss_bytes{job="shoal", instance="b"}', values: 95x80 }
      - { series: 'shoal_memory_limit_bytes{job="shoal", instance="b"}', values: 100x80 }
      - { series: 'redis_total_system_memory_bytes{job="shoal", instance="b"}', values: 100x80 }
    alert_rule_test:
      - { alertname: ShoalMemoryNearLimit, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalMemoryNearLimit
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a uses nearly all the memory that its container or process may." }
  - name: one node refuses a command, another a transaction
    interval: 1m
    input_series:
      - { series: 'redis_errors_total{job="shoal", instance="a", err="OOM"}', values: 0x40 1x39 }
      - { series: 'redis_errors_total{job="shoal", instance="a", err="WRONGTYPE"}', values: 0+9x80 }
      - { series: 'shoal_refused_writes_total{job="shoal", instance="a"}', values: 0x40 1x39 }
      - { series: 'shoal_refused_writes_total{job="shoal", instance="b"}', values: 0x40 1x39 }
      - { series: 'redis_errors_total{job="shoal", instance="reader", err="OOM"}', values: 0+1x80 }
      - { series: 'shoal_refused_writes_total{job="shoal", instance="reader"}', values: 0x80 }
    alert_rule_test:
      - { alertname: ShoalWritesRefused, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalWritesRefused
        eval_time: 43m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a, err: OOM }
            exp_annotations: { summary: "a refuses writes with OOM." }
          - exp_labels: { severity: critical, job: shoal, instance: b, err: EXECABORT }
            exp_annotations: { summary: "b refuses writes with EXECABORT." }
  - name: errors go on after a failover
    interval: 1m
    input_series:
      - { series: 'redis_errors_total{job="shoal", instance="a", err="UNKNOWN"}', values: 0x37 50x42 }
      - { series: 'redis_errors_total{job="shoal", instance="b", err="UNKNOWN"}', values: 0+1x80 }
      - { series: 'redis_errors_total{job="shoal", instance="a", err="CLUSTERDOWN"}', values: 0x40 60+60x39 }
    alert_rule_test:
      - { alertname: ShoalRequestsFailing, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalRequestsFailing
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a, err: CLUSTERDOWN }
            exp_annotations: { summary: "The clients of a keep getting CLUSTERDOWN." }
  - name: a snapshot fails
    interval: 1m
    input_series:
      - { series: 'redis_rdb_last_bgsave_status{job="shoal", instance="a"}', values: 1x40 0x39 }
    alert_rule_test:
      - { alertname: ShoalSnapshotFailed, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalSnapshotFailed
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a }
            exp_annotations: { summary: "a could not save a snapshot." }
  - name: a write and a rewrite of the log fail
    interval: 1m
    input_series:
      - { series: 'redis_aof_last_write_status{job="shoal", instance="a"}', values: 1x40 0x39 }
      - { series: 'redis_aof_last_bgrewrite_status{job="shoal", instance="b"}', values: 1x40 0x39 }
    alert_rule_test:
      - { alertname: ShoalLogFailed, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalLogFailed
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a }
            exp_annotations: { summary: "a cannot write or compact its append-only log." }
          - exp_labels: { severity: critical, job: shoal, instance: b }
            exp_annotations: { summary: "b cannot write or compact its append-only log." }
  - name: slow commands rise from 0.5 to 2 %
    interval: 1m
    input_series:
      - { series: 'shoal_command_duration_seconds_bucket{job="shoal", instance="a", cmd="get", le="0.01"}', values: 0+995x40 40780+980x39 }
      - { series: 'shoal_command_duration_seconds_bucket{job="shoal", instance="a", cmd="get", le="0.025"}', values: 0+1000x80 }
      - { series: 'shoal_command_duration_seconds_bucket{job="shoal", instance="a", cmd="get", le="+Inf"}', values: 0+1000x80 }
    alert_rule_test:
      - { alertname: ShoalSlowCommands, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalSlowCommands
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "More than 1 % of the commands at a run for over 10 ms." }
  - name: slow requests rise from 0.5 to 2 %
    interval: 1m
    input_series:
      - { series: 'shoal_request_duration_seconds_bucket{job="shoal", instance="a", protocol="memcached", le="0.1"}', values: 0+995x40 40780+980x39 }
      - { series: 'shoal_request_duration_seconds_bucket{job="shoal", instance="a", protocol="memcached", le="0.25"}', values: 0+1000x80 }
      - { series: 'shoal_request_duration_seconds_bucket{job="shoal", instance="a", protocol="memcached", le="+Inf"}', values: 0+1000x80 }
    alert_rule_test:
      - { alertname: ShoalSlowRequests, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalSlowRequests
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a, protocol: memcached }
            exp_annotations: { summary: "More than 1 % of the memcached requests at a take over 100 ms." }
  - name: both workers get busy
    interval: 1m
    input_series:
      - { series: 'redis_cpu_user_seconds_total{job="shoal", instance="a"}', values: 0+55x80 }
      - { series: 'redis_cpu_sys_seconds_total{job="shoal", instance="a"}', values: 0x40 60+60x39 }
      - { series: 'shoal_workers{job="shoal", instance="a"}', values: 2x80 }
    alert_rule_test:
      - { alertname: ShoalWorkersSaturated, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalWorkersSaturated
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "The workers of a are hardly ever idle." }
  - name: connections pile up
    interval: 1m
    input_series:
      - { series: 'redis_connected_clients{job="shoal", instance="a"}', values: 85x40 95x39 }
      - { series: 'redis_config_maxclients{job="shoal", instance="a"}', values: 100x80 }
    alert_rule_test:
      - { alertname: ShoalConnectionsNearLimit, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalConnectionsNearLimit
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "a is close to maxclients." }
  - name: an upstream server fails
    interval: 1m
    input_series:
      - { series: 'shoal_upstream_server_up{job="shoal", instance="a", server="old"}', values: 1x40 0x39 }
    alert_rule_test:
      - { alertname: ShoalUpstreamFailing, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalUpstreamFailing
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a, server: old }
            exp_annotations: { summary: "old does not answer a." }
  - name: one import breaks, another lags
    interval: 1m
    input_series:
      - { series: 'shoal_import_link_up{job="shoal", instance="a"}', values: 1x40 0x39 }
      - { series: 'shoal_import_lag_seconds{job="shoal", instance="b"}', values: 50x40 70x39 }
    alert_rule_test:
      - { alertname: ShoalImportInterrupted, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalImportInterrupted
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a }
            exp_annotations: { summary: "The import or standby does not keep up with its source." }
          - exp_labels: { severity: warning, job: shoal, instance: b }
            exp_annotations: { summary: "The import or standby does not keep up with its source." }
  - name: certificates have 15 days left, then 13
    interval: 1m
    input_series:
      - { series: 'redis_tls_server_cert_expires_in_seconds{job="shoal", instance="a"}', values: 1296000x40 1123200x39 }
      - { series: 'redis_tls_client_cert_expires_in_seconds{job="shoal", instance="a"}', values: 1296000x40 1123200x39 }
      - { series: 'redis_tls_ca_cert_expires_in_seconds{job="shoal", instance="a"}', values: 1296000x40 1123200x39 }
    alert_rule_test:
      - { alertname: ShoalCertificateExpiring, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalCertificateExpiring
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal, instance: a, certificate: server }
            exp_annotations: { summary: "The server certificate of a expires within 14 days." }
          - exp_labels: { severity: warning, job: shoal, instance: a, certificate: client }
            exp_annotations: { summary: "The client certificate of a expires within 14 days." }
          - exp_labels: { severity: warning, job: shoal, instance: a, certificate: ca }
            exp_annotations: { summary: "The ca certificate of a expires within 14 days." }
  - name: certificates have three days left, then one or none
    interval: 1m
    input_series:
      - { series: 'redis_tls_server_cert_expires_in_seconds{job="shoal", instance="a"}', values: 259200x40 86400x39 }
      - { series: 'redis_tls_client_cert_expires_in_seconds{job="shoal", instance="a"}', values: 259200x40 0x39 }
      - { series: 'redis_tls_ca_cert_expires_in_seconds{job="shoal", instance="a"}', values: 259200x40 -60x39 }
    alert_rule_test:
      - { alertname: ShoalCertificateNearlyExpired, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalCertificateNearlyExpired
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: critical, job: shoal, instance: a, certificate: server }
            exp_annotations: { summary: "The server certificate of a expires within two days, or has expired." }
          - exp_labels: { severity: critical, job: shoal, instance: a, certificate: client }
            exp_annotations: { summary: "The client certificate of a expires within two days, or has expired." }
          - exp_labels: { severity: critical, job: shoal, instance: a, certificate: ca }
            exp_annotations: { summary: "The ca certificate of a expires within two days, or has expired." }
  - name: a restart in turn is left unfinished
    interval: 1m
    input_series:
      - { series: 'shoal_cluster_files_disagree{job="shoal", instance="a"}', values: 0x20 1x59 }
    alert_rule_test:
      - { alertname: ShoalFilesDisagree, eval_time: 40m, exp_alerts: [] }
      - alertname: ShoalFilesDisagree
        eval_time: 80m
        exp_alerts:
          - exp_labels: { severity: warning, job: shoal }
            exp_annotations: { summary: "The nodes' files disagree on shared settings; CLUSTER STATUS names them." }
