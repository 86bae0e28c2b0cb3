# For `promtool test rules`: which alerts fire for a healthy cluster, and for one that has lost a node and is nearly full.
rule_files:
  - ../../../conf/prometheus-alerts.yml
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="shoal", instance="a"}', values: 1x40 }
      - { series: 'up{job="shoal", instance="b"}', values: 1x20 0x19 }
      - { series: 'up{job="other", instance="c"}', values: 0x40 }
      - { series: 'shoal_cluster_voters{job="shoal", instance="a"}', values: 3x40 }
      - { series: 'shoal_cluster_voters_up{job="shoal", instance="a"}', values: 3x20 2x19 }
      - { series: 'shoal_partitions_degraded{job="shoal", instance="a"}', values: 0x10 85 0x9 85x18 }
      - { series: 'redis_memory_used_bytes{job="shoal", instance="a"}', values: 50x20 95x19 }
      - { series: 'redis_memory_max_bytes{job="shoal", instance="a"}', values: 100x40 }
      - { series: 'redis_instance_info{job="shoal", instance="a", maxmemory_policy="noeviction"}', values: 1x40 }
      # A node without a limit, and one that evicts.
      - { series: 'redis_memory_used_bytes{job="shoal", instance="b"}', values: 95x40 }
      - { series: 'redis_memory_max_bytes{job="shoal", instance="b"}', values: 0x20 100x19 }
      - { series: 'redis_instance_info{job="shoal", instance="b", maxmemory_policy="allkeys-lru"}', values: 1x40 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 39m
        exp_samples:
          - { labels: '{alertname="ShoalNodeDown"}', value: 1 }
          - { labels: '{alertname="ShoalMajorityAtRisk"}', value: 1 }
          - { labels: '{alertname="ShoalPartitionsDegraded"}', value: 1 }
          - { labels: '{alertname="ShoalMemoryNearlyFull"}', value: 1 }
