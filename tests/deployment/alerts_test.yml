# For `promtool test rules`: every rule fires for the instance "bad", and none for "good".
rule_files: [../../docs/deploy/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="good"}', values: 1x20}
      - {series: 'up{job="paxoskv", instance="bad"}', values: 0x20}
      - {series: 'paxoskv_ready{instance="good"}', values: 1x20}
      - {series: 'paxoskv_ready{instance="bad"}', values: 0x20}
      - {series: 'paxoskv_members{instance="good"}', values: 3x20}
      - {series: 'paxoskv_members{instance="bad"}', values: 3x20}
      - {series: 'paxoskv_members_reachable{instance="good"}', values: 3x20}
      - {series: 'paxoskv_members_reachable{instance="bad"}', values: 2x20}
      - {series: 'paxoskv_store_bytes{instance="good"}', values: 50000000000x20}
      - {series: 'paxoskv_store_bytes{instance="bad"}', values: 1000x20}
      - {series: 'paxoskv_disk_free_bytes{instance="good"}', values: 3000000000x20}
      - {series: 'paxoskv_disk_free_bytes{instance="bad"}', values: 100000000x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{instance="good", le="0.25"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{instance="good", le="+Inf"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{instance="bad", le="0.25"}', values: 0+8x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{instance="bad", le="0.5"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{instance="bad", le="+Inf"}', values: 0+9x20}
      - {series: 'paxoskv_background_failures_total{instance="good"}', values: 0 5x19}
      - {series: 'paxoskv_background_failures_total{instance="bad"}', values: 0+5x20}
      - {series: 'paxoskv_connections{instance="good"}', values: 3000x20}
      - {series: 'paxoskv_connections{instance="bad"}', values: 4000x20}
      - {series: 'paxoskv_connections_limit{instance="good"}', values: 4096x20}
      - {series: 'paxoskv_connections_limit{instance="bad"}', values: 4096x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{instance="good"}', values: 2000000x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{instance="bad"}', values: 1000000x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{instance="bad"}', value: 8}
