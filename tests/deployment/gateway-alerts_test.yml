# For `promtool test rules`. Each check lists all alerts that fire, so all others must be quiet.
# The checks select by job, so they also fail for an alert that does not name its job.
rule_files: [../../docs/deploy/gateway-alerts.yml]
tests:
  - name: one gateway has a single burst of refusals, and other troubles
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv-gateway", instance="good"}', values: 1x20}
      - {series: 'up{job="paxoskv-gateway", instance="bad"}', values: 1x20}
      - {series: 'paxoskv_gateway_ready{job="paxoskv-gateway", instance="good"}', values: 1x20}
      - {series: 'paxoskv_gateway_ready{job="paxoskv-gateway", instance="bad"}', values: 0x20}
      - {series: 'paxoskv_gateway_requests_total{job="paxoskv-gateway", instance="good", code="500"}', values: 0x7 2x12}
      - {series: 'paxoskv_gateway_requests_total{job="paxoskv-gateway", instance="bad", code="500"}', values: 0x7 50x12}
      - {series: 'paxoskv_gateway_requests_total{job="paxoskv-gateway", instance="good", code="429"}', values: 0x20}
      - {series: 'paxoskv_gateway_requests_total{job="paxoskv-gateway", instance="bad", code="429"}', values: 0x7 1x12}
      - {series: 'paxoskv_gateway_connections{job="paxoskv-gateway", instance="good"}', values: 100x20}
      - {series: 'paxoskv_gateway_connections{job="paxoskv-gateway", instance="bad"}', values: 16000x20}
      - {series: 'paxoskv_gateway_connections_limit{job="paxoskv-gateway", instance="good"}', values: 16384x20}
      - {series: 'paxoskv_gateway_connections_limit{job="paxoskv-gateway", instance="bad"}', values: 16384x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv-gateway", instance="good"}', values: 2000000x20}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv-gateway", instance="bad"}', values: 1000000x20}
      - {series: 'paxoskv_certificate_reload_failed{job="paxoskv-gateway", instance="good"}', values: 1 0x19}
      - {series: 'paxoskv_certificate_reload_failed{job="paxoskv-gateway", instance="bad"}', values: 1x20}
    promql_expr_test:
      - expr: &firing count by (alertname, severity, instance) (ALERTS{alertstate="firing", job="paxoskv-gateway"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="PaxoskvGatewayCertificateRejected", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayNotReady", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayRequestsFail", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayClientOverLimit", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayConnectionsNearLimit", severity="warning", instance="bad"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayCertificateExpiring", severity="warning", instance="bad"}', value: 1}

  - name: the last three days of a certificate are critical, unless it is short-lived and not due
    interval: 1d
    input_series:
      - {series: 'up{job="paxoskv-gateway", instance="a"}', values: 1x3}
      - {series: 'paxoskv_gateway_ready{job="paxoskv-gateway", instance="a"}', values: 1x3}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv-gateway", instance="a"}', values: 300000x3}
      - {series: 'paxoskv_certificate_expiry_timestamp_seconds{job="paxoskv-gateway", instance="brief"}', values: 100000x3}
      - {series: 'paxoskv_certificate_expires_soon{job="paxoskv-gateway", instance="brief"}', values: 0x3}
    promql_expr_test:
      - expr: *firing
        eval_time: 0m
        exp_samples:
          - {labels: '{alertname="PaxoskvGatewayCertificateExpiring", severity="warning", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 1d
        exp_samples:
          - {labels: '{alertname="PaxoskvGatewayCertificateExpiring", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayCertificateLastDays", severity="critical", instance="a"}', value: 1}

  - name: one gateway goes down, and then the other loses the cluster
    interval: 1m
    input_series:
      - {series: 'up{job="paxoskv-gateway", instance="a"}', values: 1x2 0x17}
      - {series: 'paxoskv_gateway_ready{job="paxoskv-gateway", instance="a"}', values: 1x2 stale}
      - {series: 'up{job="paxoskv-gateway", instance="b"}', values: 1x20}
      - {series: 'paxoskv_gateway_ready{job="paxoskv-gateway", instance="b"}', values: 1x9 0x10}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="PaxoskvGatewayDown", severity="warning", instance="a"}', value: 1}
      - expr: *firing
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="PaxoskvGatewayDown", severity="warning", instance="a"}', value: 1}
          - {labels: '{alertname="PaxoskvGatewayNotReady", severity="warning", instance="b"}', value: 1}
          - {labels: '{alertname="PaxoskvNoGatewayReady", severity="critical"}', value: 1}
