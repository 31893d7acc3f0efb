# Tests for the business rules of alerts.yml. They span hours, so they use a longer interval than alerts_test.yml.
rule_files: [alerts.yml]
evaluation_interval: 5m

tests:
  - name: approvals drop or stop, but a steady low rate and a quiet cluster are normal
    interval: 1m
    input_series:
      - {series: 'posting_engine_router_transfers_total{cluster="drop", outcome="posted"}', values: 0+95x90 8610+60x30}
      - {series: 'posting_engine_router_transfers_total{cluster="drop", outcome="insufficient_funds"}', values: 0+5x90 490+40x30}
      - {series: 'posting_engine_router_transfers_total{cluster="stop", outcome="posted"}', values: 0+100x90 stale}
      - {series: 'posting_engine_router_transfers_total{cluster="stop", outcome="insufficient_funds"}', values: _x90 0+100x31}
      - {series: 'posting_engine_router_transfers_total{cluster="low", outcome="posted"}', values: 0+50x121}
      - {series: 'posting_engine_router_transfers_total{cluster="low", outcome="insufficient_funds"}', values: 0+50x121}
      - {series: 'posting_engine_router_transfers_total{cluster="quiet", outcome="posted"}', values: 0+2x90 180x30}
      - {series: 'posting_engine_router_transfers_total{cluster="quiet", outcome="insufficient_funds"}', values: 0x90 2+2x30}
    alert_rule_test:
      - {eval_time: 90m, alertname: PostingEngineApprovalRateDropped}
      - eval_time: 120m
        alertname: PostingEngineApprovalRateDropped
        exp_alerts:
          - exp_labels: {severity: warning, cluster: drop}
            exp_annotations: {summary: "Only 60% of transfers are approved, over 10 points fewer than in the last day"}
          - exp_labels: {severity: warning, cluster: stop}
            exp_annotations: {summary: "Only 0% of transfers are approved, over 10 points fewer than in the last day"}

  - name: reversals rise or begin, and neither replicas nor steps are counted twice
    interval: 1m
    input_series:
      - {series: 'posting_engine_journal_rows_total{cluster="rise", group="0", replica="a", kind="post", step="local", outcome="posted"}', values: 0+60x152}
      - {series: 'posting_engine_journal_rows_total{cluster="rise", group="0", replica="a", kind="commit", step="local", outcome="posted"}', values: 0+40x152}
      - {series: 'posting_engine_journal_rows_total{cluster="rise", group="0", replica="a", kind="reverse", step="decide", outcome="posted"}', values: 0+1x90 100+10x61}
      - {series: 'posting_engine_journal_rows_total{cluster="rise", group="0", replica="b", kind="reverse", step="decide", outcome="posted"}', values: 0+1x90 100+10x61}
      - {series: 'posting_engine_journal_rows_total{cluster="rise", group="0", replica="a", kind="reverse", step="commit", outcome="posted"}', values: 0+1x90 100+10x61}
      - {series: 'posting_engine_journal_rows_total{cluster="begin", group="0", replica="a", kind="post", step="local", outcome="posted"}', values: 0+100x152}
      - {series: 'posting_engine_journal_rows_total{cluster="begin", group="0", replica="a", kind="reverse", step="local", outcome="posted"}', values: _x90 0+5x62}
      - {series: 'posting_engine_journal_rows_total{cluster="steady", group="0", replica="a", kind="post", step="local", outcome="posted"}', values: 0+100x152}
      - {series: 'posting_engine_journal_rows_total{cluster="steady", group="0", replica="a", kind="reverse", step="local", outcome="posted"}', values: 0+20x152}
    alert_rule_test:
      - {eval_time: 90m, alertname: PostingEngineReversalsHigh}
      - eval_time: 150m
        alertname: PostingEngineReversalsHigh
        exp_alerts:
          - exp_labels: {severity: warning, cluster: rise}
            exp_annotations: {summary: "Reversals are 10% of payments, over twice their share in the last day"}
          - exp_labels: {severity: warning, cluster: begin}
            exp_annotations: {summary: "Reversals are 5% of payments, over twice their share in the last day"}

  - name: one batch of reversals follows a day without payments
    interval: 1m
    input_series:
      - {series: 'posting_engine_journal_rows_total{cluster="idle", group="0", replica="a", kind="post", step="local", outcome="posted"}', values: 0x130 100x30}
      - {series: 'posting_engine_journal_rows_total{cluster="idle", group="0", replica="a", kind="reverse", step="local", outcome="posted"}', values: 0x130 50x30}
    alert_rule_test:
      - {eval_time: 125m, alertname: PostingEngineReversalsHigh}
      - eval_time: 155m
        alertname: PostingEngineReversalsHigh
        exp_alerts:
          - exp_labels: {severity: warning, cluster: idle}
            exp_annotations: {summary: "Reversals are 50% of payments, over twice their share in the last day"}

  - name: reservations are forgotten in one group, and expire just after a week in another
    interval: 1m
    input_series:
      - {series: 'posting_engine_stale_reservations{cluster="c", group="0", replica="a"}', values: 3x65 0x5}
      - {series: 'posting_engine_stale_reservations{cluster="c", group="0", replica="b"}', values: 3x65 0x5}
      - {series: 'posting_engine_stale_reservations{cluster="c", group="1", replica="a"}', values: 0x55 1x7 0x8}
    alert_rule_test:
      - {eval_time: 30m, alertname: PostingEngineOldReservations}
      - eval_time: 60m
        alertname: PostingEngineOldReservations
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "0"}
            exp_annotations: {summary: "Group 0 has 3 open reservations that are older than a week"}
      - {eval_time: 70m, alertname: PostingEngineOldReservations}

  - name: only items older than a week count as unmatched
    interval: 1m
    input_series:
      - {series: 'posting_engine_match_open_items{cluster="c", account="a", age="2-7"}', values: 9x25}
      - {series: 'posting_engine_match_open_items{cluster="c", account="a", age="8-30"}', values: 2x20 0x5}
      - {series: 'posting_engine_match_open_items{cluster="c", account="a", age="31 or more"}', values: 1x20 0x5}
      - {series: 'posting_engine_match_open_items{cluster="c", account="b", age="0-1"}', values: 40x25}
    alert_rule_test:
      - {eval_time: 5m, alertname: PostingEngineUnmatchedItems}
      - eval_time: 20m
        alertname: PostingEngineUnmatchedItems
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, account: a}
            exp_annotations: {summary: "Account a has 3 unmatched items that are older than a week"}
      - {eval_time: 25m, alertname: PostingEngineUnmatchedItems}

  - name: a consumer stops, while another only looks late after a quiet night or on a partitioned replica
    interval: 1m
    input_series:
      - {series: 'posting_engine_subscription_lag_seconds{cluster="c", group="0", replica="a", subscription="books"}', values: 0+60x20 0x5}
      - {series: 'posting_engine_subscription_lag_seconds{cluster="c", group="0", replica="a", subscription="mail"}', values: 0x19 30000 0x5}
      - {series: 'posting_engine_subscription_lag_seconds{cluster="c", group="0", replica="b", subscription="mail"}', values: 0+60x25}
    alert_rule_test:
      - {eval_time: 10m, alertname: PostingEngineSubscriptionBehind}
      - eval_time: 20m
        alertname: PostingEngineSubscriptionBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, subscription: books}
            exp_annotations: {summary: "The subscription books is 20m 0s behind"}
      - {eval_time: 25m, alertname: PostingEngineSubscriptionBehind}

  - name: one Parquet relay collects events, another has died, and a webhook has dead letters
    interval: 1m
    input_series:
      - {series: 'posting_engine_subscription_lag_seconds{cluster="c", group="0", replica="a", subscription="relay:parquet:a:1"}', values: 0+60x20}
      - {series: 'posting_engine_subscription_connected{cluster="c", group="0", replica="a", subscription="relay:parquet:a:1"}', values: 1x20}
      - {series: 'posting_engine_subscription_lag_seconds{cluster="c", group="0", replica="a", subscription="relay:parquet:b:2"}', values: 0+60x20}
      - {series: 'posting_engine_subscription_connected{cluster="c", group="0", replica="a", subscription="relay:parquet:b:2"}', values: 0x20}
      - {series: 'posting_engine_subscription_failing{cluster="c", group="0", replica="a", subscription="hook"}', values: 0x20}
      - {series: 'posting_engine_subscription_dead_letters{cluster="c", group="0", replica="a", subscription="hook"}', values: 3x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: PostingEngineSubscriptionBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, subscription: "relay:parquet:b:2"}
            exp_annotations: {summary: "The subscription relay:parquet:b:2 is 20m 0s behind"}
      - eval_time: 20m
        alertname: PostingEngineRelayFailing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, subscription: hook}
            exp_annotations:
              summary: The relay hook cannot deliver events, or has dead letters
              description: Run `posting-engine subscriptions list` to see the cause.
