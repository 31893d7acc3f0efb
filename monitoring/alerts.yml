# Prometheus alert rules for the posting engine. List this file under `rule_files` in prometheus.yml.
# The labels cluster, group, replica, router and gateway come from the file that `posting-engine targets` writes. Targets of
# a standby cluster also have the label standby. Some rules exclude them, because a standby has no leaders or backups.
# alerts_test.yml tests the rules against simulated outages, and business_alerts_test.yml against changes in traffic.
# A counter that a rule selects must start at zero, because `rate` and `increase` miss a series' first value.
# tests/project/test_alert_counters.py checks that for every rule.
groups:
  - name: posting-engine
    rules:
      # A frozen process exports no metrics, so this rule looks for missing leaders and failed scrapes.
      - alert: PostingEngineGroupDown
        expr: |
          (
            count by (cluster, group) (up{job="posting-engine", group!="", standby=""})
            unless on (cluster, group) (posting_engine_is_leader == 1)
          )
          or
          (
            count by (cluster, group) (up{job="posting-engine", group!="", standby=""} == 1)
            <= count by (cluster, group) (up{job="posting-engine", group!="", standby=""}) / 2
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Group {{ $labels.group }} has no leader or has lost its majority
          description: Its accounts cannot accept transfers. Run `posting-engine describe` to find the unresponsive replicas.

      - alert: PostingEngineProcessDown
        expr: up{job="posting-engine"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: The process or its machine is down. If a replica is lost permanently, rebuild it with `posting-engine replace`. A group of one or two needs a restore instead.

      - alert: PostingEngineDiskFull
        # `disk_nearly_full` is also 1 for a full store, which has another remedy and its own alert.
        expr: posting_engine_disk_nearly_full == 1 unless posting_engine_store_nearly_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of replica {{ $labels.replica }} of group {{ $labels.group }} is nearly full
          description: The replica hands over leadership if it can, and otherwise refuses writes. Free disk space, and it resumes automatically.

      - alert: PostingEngineDiskFilling
        expr: predict_linear(posting_engine_disk_free_bytes[6h], 24 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.replica }} of group {{ $labels.group }} will be full within a day

      - alert: PostingEngineStoreFull
        expr: posting_engine_store_nearly_full == 1
        labels: {severity: critical}
        annotations:
          summary: The store of replica {{ $labels.replica }} of group {{ $labels.group }} has reached its size limit
          description: >-
            Writes are refused, and freeing disk space does not help. Raise `store_map_bytes_max` under `limits` in
            cluster.yml, then restart the replicas one at a time.

      - alert: PostingEngineColdStorageFailing
        expr: max by (cluster, group) (posting_engine_cold_failing) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} cannot move history to cold storage, or cannot read it back

      - alert: PostingEngineColdHistoryDamaged
        expr: max by (cluster, group) (posting_engine_cold_damaged_objects) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An object with the history of group {{ $labels.group }} is missing or damaged

      # The replicas of a group hold the same data and fill together, so this alert fires once per group.
      - alert: PostingEngineStoreFilling
        expr: |
          max by (cluster, group) (
            posting_engine_store_used_bytes / posting_engine_store_limit_bytes > 0.8
            or posting_engine_store_read_models_used_bytes / posting_engine_store_limit_bytes > 0.8
            or (
              posting_engine_store_used_bytes / posting_engine_store_limit_bytes > 0.25
              and predict_linear(posting_engine_store_used_bytes[6h], 24 * 3600) > posting_engine_store_limit_bytes
            )
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The store of group {{ $labels.group }} has used {{ $value | humanizePercentage }} of its size limit
          description: >-
            At the limit the group refuses writes, even if its disks have free space. Raise `store_map_bytes_max` under
            `limits` in cluster.yml, then restart the replicas one at a time.

      - alert: PostingEngineCapacityFilling
        # The disk and the store have their own alerts, which also predict their growth.
        expr: >-
          max by (cluster, group, resource) (
            posting_engine_capacity_used{resource!~"disk_bytes|store_bytes"} / posting_engine_capacity_limit
          ) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The resource {{ $labels.resource }} is at {{ $value | humanizePercentage }} of its limit
          description: >-
            Requests that need more of this resource will fail at the limit. Run `posting-engine describe` to find the
            process, and follow the runbook's remedy for the resource.

      - alert: PostingEngineTransferStuck
        expr: max by (cluster, group) (posting_engine_oldest_open_chain_seconds{standby=""}) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A cross-group transaction has been open for {{ $value | humanizeDuration }} in group {{ $labels.group }}
          description: A participating group is down; `posting-engine open` shows which. The transaction finishes after that group recovers.

      - alert: PostingEngineBackupLate
        expr: min by (cluster, group) (posting_engine_backup_age_seconds{standby=""}) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup of group {{ $labels.group }} is {{ $value | humanizeDuration }} old
          description: >-
            Run `posting-engine backup`. The threshold is 26 hours. If no backup has ever reached the group,
            the age is measured from the latest restart.

      - alert: PostingEngineTransfersUnanswered
        expr: |
          sum by (cluster) (rate(posting_engine_router_transfers_unanswered_total{
            reason=~"fate_unknown|group_unreachable|router_cut_off|deadline_passed|not_leader|not_ready"}[5m])) > 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize }} transfers per second are returning without an outcome"
          description: The router logs show the affected callers, the first transfer ids and the unresponsive groups.

      - alert: PostingEngineOverloaded
        expr: |
          rate(posting_engine_refused_by_admission_total[5m]) > 0
          or rate(posting_engine_router_calls_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and is rejecting requests"
          description: Rejected requests have no effect, and clients retry them. Run `posting-engine hot` to see whether one account causes the load.

      - alert: PostingEngineReplicaBehind
        # A partitioned replica cannot measure its own lag, so the second condition checks whether it knows a leader.
        expr: |
          posting_engine_commit_index - posting_engine_applied_index > 10000
          or (posting_engine_leader_known{standby=""} == 0 and on (cluster, group) posting_engine_is_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} is lagging or cannot reach its leader

      - alert: PostingEngineSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (cluster, group, replica, le) (rate(posting_engine_sync_seconds_bucket[5m])))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Disk syncs on replica {{ $labels.replica }} of group {{ $labels.group }} take {{ $value | humanizeDuration }}
          description: The value is the 99th percentile. Every transfer waits for a sync of the log, so a slow disk delays all writes.

      - alert: PostingEngineDiskStalled
        # The range keeps the alert firing after the replica has exited, which it does after a stall of 60 s.
        expr: max_over_time(posting_engine_sync_stall_seconds[5m]) >= 10
        labels: {severity: critical}
        annotations:
          summary: The disk of replica {{ $labels.replica }} of group {{ $labels.group }} stalled for {{ $value | humanizeDuration }}
          description: A stalled replica does not count towards a majority. Check its disk, and restart no other replica of the group.

      - alert: PostingEngineReusedId
        expr: max by (cluster, group) (posting_engine_reused_ids_open) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An id was used for two payments
          description: "Run `posting-engine reconcile` to find the id, then reverse the incorrect payment."

      - alert: PostingEngineDataDamaged
        expr: posting_engine_damage_found == 1
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} found corruption in its stored data
          description: "Run `posting-engine describe` to locate the damage, and `posting-engine replace` to rebuild the replica from its peers. A group of one or two needs a restore instead."

      - alert: PostingEngineKeysLost
        expr: posting_engine_keys_lost == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} has lost the keys of some texts
          description: "Names, descriptions or metadata are unreadable. Let no archive expire, and run `posting-engine describe` for the next step."

      - alert: PostingEngineBalanceError
        expr: posting_engine_balance_error == 1
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} found that debits differed from credits
          description: "Run `posting-engine describe` for the ledger, the amount and the next step. The wrong balances were not saved, but a payment may have been decided on them."

      - alert: PostingEngineClockWrong
        expr: posting_engine_clock_wrong == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A machine in group {{ $labels.group }} has the wrong time
          description: "Run `posting-engine describe` to find the machine, then correct its clock. If the clocks are right, run `posting-engine accept-time`."

      - alert: PostingEngineCertificateExpires
        expr: posting_engine_certificate_expires_seconds < 1e6
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: "Run `posting-engine certs --renew` to issue new certificates. No restart is needed."

      - alert: PostingEngineRolesNotEnforced
        expr: min by (cluster) (posting_engine_roles_enforced) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Every authenticated caller may do everything
          description: "Grant each caller its roles, test them with `posting-engine roles policy trial`, and then run `posting-engine roles policy enforced`."

      - alert: PostingEngineGatewaysDown
        expr: max by (cluster) (up{job="posting-engine", gateway!="", standby=""}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No HTTP gateway is responding

      # The counter leaves out the probes, which would hide the failures of a quiet gateway.
      - alert: PostingEngineGatewayErrors
        expr: |
          sum by (cluster, gateway) (rate(posting_engine_gateway_responses_total{status=~"429|5.."}[2m]))
          / sum by (cluster, gateway) (rate(posting_engine_gateway_responses_total[2m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The gateway {{ $labels.gateway }} fails {{ $value | humanizePercentage }} of its requests

      - alert: PostingEngineGatewayBusy
        expr: rate(process_cpu_seconds_total{job="posting-engine", gateway!=""}[5m]) > 0.85
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The gateway {{ $labels.gateway }} uses nearly all of its core

  # The cluster is healthy, but the business on it has changed. Adapt these thresholds to your traffic.
  - name: posting-engine-business
    interval: 1m
    rules:
      # The current share counts refusals, because a router may have no series for `posted` until it posts.
      - alert: PostingEngineApprovalRateDropped
        expr: |
          1 - sum by (cluster) (increase(posting_engine_router_transfers_total{outcome!="posted"}[15m]))
            / (sum by (cluster) (increase(posting_engine_router_transfers_total[15m])) >= 100)
          < sum by (cluster) (increase(posting_engine_router_transfers_total{outcome="posted"}[1d] offset 1h))
            / sum by (cluster) (increase(posting_engine_router_transfers_total[1d] offset 1h)) - 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Only {{ $value | humanizePercentage }} of transfers are approved, over 10 points fewer than in the last day

      # Every replica counts each row, and a cross-group transfer has at most one `decide` row. A cluster that
      # has run for two hours without a payment gets a usual share of 0.
      - alert: PostingEngineReversalsHigh
        expr: |
          (
            sum by (cluster) (max by (cluster, group, kind, step) (increase(posting_engine_journal_rows_total{
              kind="reverse", outcome="posted", step=~"local|decide", standby=""}[1h]))) >= 20
          ) / sum by (cluster) (max by (cluster, group, kind, step) (increase(posting_engine_journal_rows_total{
              kind=~"post|commit", outcome="posted", step=~"local|decide", standby=""}[1h])))
          > 0.01 + 2 * (
            sum by (cluster) (max by (cluster, group, kind, step) (increase(posting_engine_journal_rows_total{
              kind="reverse", outcome="posted", step=~"local|decide", standby=""}[1d] offset 1h)))
            / (sum by (cluster) (max by (cluster, group, kind, step) (increase(posting_engine_journal_rows_total{
              kind=~"post|commit", outcome="posted", step=~"local|decide", standby=""}[1d] offset 1h))) > 0)
            or 0 * count by (cluster) (posting_engine_journal_rows_total{kind="post", outcome="posted", step="local"} offset 2h)
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Reversals are {{ $value | humanizePercentage }} of payments, over twice their share in the last day

      - alert: PostingEngineOldReservations
        expr: max by (cluster, group) (posting_engine_stale_reservations{standby=""}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Group {{ $labels.group }} has {{ $value }} open reservations that are older than a week

      - alert: PostingEngineUnmatchedItems
        expr: sum by (cluster, account) (max by (cluster, account, age) (posting_engine_match_open_items{age=~"8-30|31 or more"})) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Account {{ $labels.account }} has {{ $value }} unmatched items that are older than a week

      # A running Parquet relay is left out, because it collects events for an hour by default.
      - alert: PostingEngineSubscriptionBehind
        expr: |
          max by (cluster, subscription) (
            min by (cluster, group, subscription) (posting_engine_subscription_lag_seconds{standby=""})
          ) > 300
          unless on (cluster, subscription) posting_engine_subscription_connected{subscription=~"relay:parquet:.*"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The subscription {{ $labels.subscription }} is {{ $value | humanizeDuration }} behind

      - alert: PostingEngineRelayFailing
        expr: max by (cluster, subscription) (posting_engine_subscription_failing + posting_engine_subscription_dead_letters) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The relay {{ $labels.subscription }} cannot deliver events, or has dead letters
          description: Run `posting-engine subscriptions list` to see the cause.
