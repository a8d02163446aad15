# For `promtool test rules`. Each check lists all alerts that fire, so all others must be quiet.
# The checks select by job, so they also fail for an alert that does not name its job.
rule_files: [../../docs/deploy/alerts.yml]
tests:
  - name: each of these fires for one instance, and not for the other
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="good"}', values: 1x20}
      - {series: 'up{job="paxoskv", instance="bad"}', values: 0x20}
      - {series: 'up{job="paxoskv", instance="third"}', values: 1x20}
      - {series: 'paxoskv_ready{job="paxoskv", instance="good"}', values: 1x20}
      - {series: 'paxoskv_ready{job="paxoskv", instance="bad"}', values: 0x20}
      - {series: 'paxoskv_store_damaged{job="paxoskv", instance="good"}', values: 0x20}
      - {series: 'paxoskv_store_damaged{job="paxoskv", instance="bad"}', values: 1x20}
      - {series: 'paxoskv_members{job="paxoskv", instance="good"}', values: 3x20}
      - {series: 'paxoskv_members{job="paxoskv", instance="bad"}', values: 3x20}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="good"}', values: 3x20}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="bad"}', values: 2x20}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="good"}', values: 50000000000x20}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="bad"}', values: 1000x20}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="good"}', values: 3000000000x20}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="bad"}', values: 100000000x20}
      - {series: 'paxoskv_disk_space_short{job="paxoskv", instance="good"}', values: 0x20}
      - {series: 'paxoskv_disk_space_short{job="paxoskv", instance="bad"}', values: 1x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{job="paxoskv", instance="good", le="0.25"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{job="paxoskv", instance="good", le="+Inf"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{job="paxoskv", instance="bad", le="0.25"}', values: 0+8x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{job="paxoskv", instance="bad", le="0.5"}', values: 0+9x20}
      - {series: 'paxoskv_fsync_duration_seconds_bucket{job="paxoskv", instance="bad", le="+Inf"}', values: 0+9x20}
      - {series: 'paxoskv_background_failures_total{job="paxoskv", instance="good"}', values: 0 5x19}
      - {series: 'paxoskv_background_failures_total{job="paxoskv", instance="bad"}', values: 0+5x20}
      - {series: 'paxoskv_connections{job="paxoskv", instance="good"}', values: 3000x20}
      - {series: 'paxoskv_connections{job="paxoskv", instance="bad"}', values: 4000x20}
      - {series: 'paxoskv_connections_limit{job="paxoskv", instance="good"}', values: 4096x20}
      - {series: 'paxoskv_connections_limit{job="paxoskv", instance="bad"}', values: 4096x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv", instance="good"}', values: 2000000x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv", instance="bad"}', values: 1000000x20}
      - {series: 'paxoskv_refusals_total{job="paxoskv", instance="good", reason="protocol"}', values: 0x8 500x11}
      - {series: 'paxoskv_refusals_total{job="paxoskv", instance="good", reason="stalled"}', values: 0+5x20}
      - {series: 'paxoskv_refusals_total{job="paxoskv", instance="bad", reason="protocol"}', values: 0+1x20}
      - {series: 'paxoskv_certificate_reload_failed{job="paxoskv", instance="good"}', values: 1 0x19}
      - {series: 'paxoskv_certificate_reload_failed{job="paxoskv", instance="bad"}', values: 1x20}
      - {series: 'paxoskv_client_certificate_expiry_timestamp_seconds{job="paxoskv", instance="good", client="due"}', values: 9000x20}
      - {series: 'paxoskv_client_certificate_expires_soon{job="paxoskv", instance="good", client="due"}', values: 1x20}
      - {series: 'paxoskv_client_certificate_expiry_timestamp_seconds{job="paxoskv", instance="bad", client="due"}', values: 9000x20}
      - {series: 'paxoskv_client_certificate_expires_soon{job="paxoskv", instance="bad", client="due"}', values: 1x20}
      - {series: 'paxoskv_client_certificate_expiry_timestamp_seconds{job="paxoskv", instance="good", client="brief"}', values: 9000x20}
      - {series: 'paxoskv_client_certificate_expires_soon{job="paxoskv", instance="good", client="brief"}', values: 0x20}
    promql_expr_test:
      - expr: &firing count by (alertname, severity, instance) (ALERTS{alertstate="firing", job="paxoskv"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="PaxoskvClientCertificateExpiring", severity="warning"}', value: 1}
          - {labels: '{alertname="PaxoskvClientCertificateLastDays", severity="critical"}', value: 1}
          - {labels: '{alertname="PaxoskvClientsRefused", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvCertificateRejected", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvNotReady", severity="critical", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvStoreDamaged", severity="critical", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberUnreachable", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvDiskLow", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvShortOfSpace", severity="critical", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvSlowDisk", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvBackgroundWorkFails", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvConnectionsNearLimit", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvCertificateExpiring", severity="warning", instance="bad"}', value: 1}

  - name: a disk is low before its reserve is reached, whatever that is
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="near"}', values: 1x5}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="near"}', values: 1000x5}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="near"}', values: 5905580032x5}
      - {series: 'paxoskv_disk_reserve_bytes{job="paxoskv", instance="near"}', values: 5368709120x5}
      - {series: 'up{job="paxoskv", instance="far"}', values: 1x5}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="far"}', values: 1000x5}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="far"}', values: 7516192768x5}
      - {series: 'paxoskv_disk_reserve_bytes{job="paxoskv", instance="far"}', values: 5368709120x5}
      - {series: 'up{job="paxoskv", instance="default"}', values: 1x5}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="default"}', values: 53687091200x5}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="default"}', values: 2415919104x5}
      - {series: 'paxoskv_disk_reserve_bytes{job="paxoskv", instance="default"}', values: 2147483648x5}
      - {series: 'up{job="paxoskv", instance="off"}', values: 1x5}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="off"}', values: 1000x5}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="off"}', values: 209715200x5}
      - {series: 'paxoskv_disk_reserve_bytes{job="paxoskv", instance="off"}', values: 0x5}
      - {series: 'up{job="paxoskv", instance="both"}', values: 1x5}
      - {series: 'paxoskv_store_bytes{job="paxoskv", instance="both"}', values: 1000x5}
      - {series: 'paxoskv_disk_free_bytes{job="paxoskv", instance="both"}', values: 1000x5}
      - {series: 'paxoskv_disk_reserve_bytes{job="paxoskv", instance="both"}', values: 5368709120x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="PaxoskvDiskLow", severity="warning", instance="near"}', value: 1}
          - {labels: '{alertname="PaxoskvDiskLow", severity="warning", instance="default"}', value: 1}
          - {labels: '{alertname="PaxoskvDiskLow", severity="warning", instance="off"}', value: 1}
          - {labels: '{alertname="PaxoskvDiskLow", severity="warning", instance="both"}', value: 1}

  - name: one member after the other goes down
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x4 0x20}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x4 0x20}
      - {series: 'up{job="paxoskv", instance="c"}', values: 1x9 0x15}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="b"}', value: 1}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="PaxoskvClusterDown", severity="critical"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="b"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberDown", severity="warning", instance="c"}', value: 1}

  - name: one target vanishes, and then all
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x4 stale}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x14 stale}
      - {series: 'up{job="paxoskv", instance="c"}', values: 1x14 stale}
      - {series: 'paxoskv_members{job="paxoskv", instance="c"}', values: 3x14 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples: []
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="PaxoskvTargetMissing", severity="warning"}', value: 1}
      - expr: *firing
        eval_time: 17m
        exp_samples:
          - {labels: '{alertname="PaxoskvNoTargets", severity="critical"}', value: 1}

  - name: a restarts again and again, and b for an upgrade and a rollback
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x60}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x60}
      - {series: 'paxoskv_process_start_time_seconds{job="paxoskv", instance="a"}', values: 0+60x10 600x50}
      - {series: 'paxoskv_process_start_time_seconds{job="paxoskv", instance="b"}', values: 0x3 240x3 480x52}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="PaxoskvRestartLoop", severity="warning", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 45m
        exp_samples: []

  - name: a never finishes a reconfiguration or catches up, and b does both
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x30}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x30}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="a"}', values: 1x30}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="b"}', values: 1x10 0x20}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="a"}', values: 0x30}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="b"}', values: 0x10 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="PaxoskvReconfigurationUnfinished", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvMemberBehind", severity="warning", instance="a"}', value: 1}

  - name: a has replaced its predecessor before its first scrape, and does so again later
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x100}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x100}
      - {series: 'paxoskv_replacements_total{job="paxoskv", instance="a"}', values: 1x100}
      - {series: 'paxoskv_replacements_total{job="paxoskv", instance="b"}', values: 0x100}
      - {series: 'paxoskv_process_start_time_seconds{job="paxoskv", instance="a"}', values: 0x80 4800x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: &replaced
          - {labels: '{alertname="PaxoskvMemberReplaced", severity="warning", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 70m
        exp_samples: []
      - expr: *firing
        eval_time: 90m
        exp_samples: *replaced

  - name: certificates of one day, of which only that of a is due
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x5}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x5}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv", instance="a"}', values: 3600x5}
      - {series: 'paxoskv_certificate_expires_soon{job="paxoskv", instance="a"}', values: 1x5}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv", instance="b"}', values: 43200x5}
      - {series: 'paxoskv_certificate_expires_soon{job="paxoskv", instance="b"}', values: 0x5}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="PaxoskvCertificateExpiring", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvCertificateLastDays", severity="critical", instance="a"}', value: 1}

  - name: a queue without a purge is reported before it has ten million keys
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv", instance="a"}', values: 1x60}
      - {series: 'up{job="paxoskv", instance="b"}', values: 1x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="a"}', values: 7980000+1200x40 5000x19}
      - {series: 'paxoskv_keys{job="paxoskv", instance="b"}', values: 7980000+1200x40 5000x19}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="PaxoskvManyKeys", severity="warning"}', value: 1}
      - {expr: *firing, eval_time: 45m, exp_samples: []}

  - name: a replacement of 40 minutes raises no critical alert
    interval: 1m
    input_series:
      - {series: 'paxoskv_members{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="new"}', values: 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="new"}', values: 0x40 1x20}
      - {series: 'paxoskv_ready{job="paxoskv", instance="new"}', values: 0x40 1x20}
      - {series: 'paxoskv_keys{job="paxoskv", instance="new"}', values: 0x5 0+140x34 5100+100x20}
      - {series: 'paxoskv_keys{job="paxoskv", instance="old"}', values: 1000+100x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="old"}', values: 0x5 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="old"}', values: 1x5 0x60}
      - {series: 'paxoskv_members{job="paxoskv", instance="old"}', values: 4x5 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="old"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="old"}', values: 1x60}
      - {series: 'up{job="paxoskv", instance="new"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))
        eval_time: 60m
        exp_samples: []

  - name: a copy stalls, although the newcomer gets the keys that clients write
    interval: 1m
    input_series:
      - {series: 'paxoskv_members{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="new"}', values: 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="new"}', values: 10000+100x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="old"}', values: 100000+100x60}
      - {series: 'up{job="paxoskv", instance="new"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="PaxoskvReplacementStalled", instance="new"}', value: 1}

  - name: the change of members stalls
    interval: 1m
    input_series:
      - {series: 'paxoskv_members{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="new"}', values: 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="old"}', values: 1000+100x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="old"}', values: 0x60 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="old"}', values: 1x60 0x60}
      - {series: 'paxoskv_members{job="paxoskv", instance="old"}', values: 4x60 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="old"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="old"}', values: 1x60}
      - {series: 'up{job="paxoskv", instance="new"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="PaxoskvReplacementStalled", instance="new"}', value: 1}
          - {labels: '{alertname="PaxoskvReplacementStalled", instance="old"}', value: 1}

  - name: a replacement hides neither a lost quorum nor a failed disk
    interval: 1m
    input_series:
      - {series: 'paxoskv_members{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="new"}', values: 3x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_caught_up{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="new"}', values: 0x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="new"}', values: 1000+100x60}
      - {series: 'paxoskv_keys{job="paxoskv", instance="old"}', values: 1000+100x60}
      - {series: 'paxoskv_ready{job="paxoskv", instance="old"}', values: 0x60 1x60}
      - {series: 'paxoskv_reconfiguring{job="paxoskv", instance="old"}', values: 1x60 0x60}
      - {series: 'paxoskv_members{job="paxoskv", instance="old"}', values: 4x60 3x60}
      - {series: 'paxoskv_members_reachable{job="paxoskv", instance="old"}', values: 2x60}
      - {series: 'paxoskv_serving{job="paxoskv", instance="old"}', values: 1x60}
      - {series: 'up{job="paxoskv", instance="new"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[1h]))
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="PaxoskvNotReady", instance="new"}', value: 1}
          - {labels: '{alertname="PaxoskvNotReady", instance="old"}', value: 1}
