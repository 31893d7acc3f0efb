# Tests for alerts.yml. Run them with `promtool test rules alerts_test.yml`.
# In a series, _ is a scrape that got no response, for example because the process is frozen or has exited.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: all replicas of a group are frozen
    interval: 15s
    input_series:
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'up{job="posting-engine", cluster="c", group="1", replica="a"}', values: 1x8 0x32}
      - {series: 'posting_engine_is_leader{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'posting_engine_is_leader{job="posting-engine", cluster="c", group="1", replica="a"}', values: 1x8 stale _x31}
      - {series: 'posting_engine_oldest_open_chain_seconds{job="posting-engine", cluster="c", group="0"}', values: 0x8 0+15x32}
    alert_rule_test:
      - {eval_time: 2m, alertname: PostingEngineGroupDown}
      - eval_time: 3m
        alertname: PostingEngineGroupDown
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "1"}
            exp_annotations:
              summary: Group 1 has no leader or has lost its majority
              description: Its accounts cannot accept transfers. Run `posting-engine describe` to find the unresponsive replicas.
      - eval_time: 6m
        alertname: PostingEngineTransferStuck
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "0"}
            exp_annotations:
              summary: A cross-group transaction has been open for 3m 45s in group 0
              description: A participating group is down; `posting-engine open` shows which. The transaction finishes after that group recovers.

  - name: one replica rebuilds its accounts, and an operator resolves the error later
    interval: 15s
    input_series:
      - {series: 'posting_engine_balance_error{cluster="c", group="0", replica="a"}', values: 0x12}
      - {series: 'posting_engine_balance_error{cluster="c", group="0", replica="b"}', values: 0 stale _ 1x5 0x3}
    alert_rule_test:
      - eval_time: 1m
        alertname: PostingEngineBalanceError
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "0", replica: b}
            exp_annotations:
              summary: Replica b of group 0 found that debits differed from credits
              description: "Run `posting-engine describe` for the ledger, the amount and the next step. The wrong balances were not saved, but a payment may have been decided on them."
      - {eval_time: 3m, alertname: PostingEngineBalanceError}

  - name: one replica gets its keys from a peer, and another does not
    interval: 15s
    input_series:
      - {series: 'posting_engine_keys_lost{cluster="c", group="0", replica="a"}', values: 1 1 0x10}
      - {series: 'posting_engine_keys_lost{cluster="c", group="1", replica="a"}', values: 1x12}
    alert_rule_test:
      - {eval_time: 15s, alertname: PostingEngineKeysLost}
      - eval_time: 2m
        alertname: PostingEngineKeysLost
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "1", replica: a}
            exp_annotations:
              summary: Replica a of group 1 has lost the keys of some texts
              description: "Names, descriptions or metadata are unreadable. Let no archive expire, and run `posting-engine describe` for the next step."

  - name: one disk stalls briefly, and another hangs until its replica exits
    interval: 15s
    input_series:
      - {series: 'posting_engine_sync_stall_seconds{cluster="c", group="0", replica="a"}', values: 0 2 0x10}
      - {series: 'posting_engine_sync_stall_seconds{cluster="c", group="0", replica="b"}', values: 0 5+15x3 stale}
    alert_rule_test:
      - {eval_time: 15s, alertname: PostingEngineDiskStalled}
      - eval_time: 2m
        alertname: PostingEngineDiskStalled
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "0", replica: b}
            exp_annotations:
              summary: The disk of replica b of group 0 stalled for 50s
              description: A stalled replica does not count towards a majority. Check its disk, and restart no other replica of the group.

  - name: two of three replicas are down, and the third still believes that it is the leader
    interval: 15s
    input_series:
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x20}
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="b"}', values: 0x20}
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="c"}', values: 0x20}
      - {series: 'posting_engine_is_leader{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x20}
    promql_expr_test:
      - expr: count(ALERTS{alertname="PostingEngineGroupDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{}', value: 1}]

  - name: a disk is full
    interval: 15s
    input_series:
      - {series: 'posting_engine_disk_nearly_full{cluster="c", group="0", replica="b"}', values: 0x4 1x20}
      - {series: 'posting_engine_store_nearly_full{cluster="c", group="0", replica="b"}', values: 0x24}
    alert_rule_test:
      - {eval_time: 2m, alertname: PostingEngineDiskFull}
      - eval_time: 3m
        alertname: PostingEngineDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "0", replica: b}
            exp_annotations:
              summary: The disk of replica b of group 0 is nearly full
              description: The replica hands over leadership if it can, and otherwise refuses writes. Free disk space, and it resumes automatically.

  - name: a store is full while its disk has free space
    interval: 15s
    input_series:
      - {series: 'posting_engine_disk_nearly_full{cluster="c", group="0", replica="a"}', values: 0x4 1x20}
      - {series: 'posting_engine_store_nearly_full{cluster="c", group="0", replica="a"}', values: 0x4 1x20}
    alert_rule_test:
      - {eval_time: 1m, alertname: PostingEngineStoreFull}
      - {eval_time: 3m, alertname: PostingEngineDiskFull}
      - eval_time: 3m
        alertname: PostingEngineStoreFull
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "0", replica: a}
            exp_annotations:
              summary: The store of replica a of group 0 has reached its size limit
              description: >-
                Writes are refused, and freeing disk space does not help. Raise `store_map_bytes_max` under `limits` in
                cluster.yml, then restart the replicas one at a time.

  - name: store 0 is large, store 1 has large read models, store 2 grows fast, and store 3 grows slowly
    interval: 1m
    input_series:
      - {series: 'posting_engine_store_used_bytes{cluster="c", group="0", replica="a"}', values: 850x30}
      - {series: 'posting_engine_store_used_bytes{cluster="c", group="1", replica="a"}', values: 400x30}
      - {series: 'posting_engine_store_read_models_used_bytes{cluster="c", group="1", replica="a"}', values: 900x30}
      - {series: 'posting_engine_store_used_bytes{cluster="c", group="2", replica="a"}', values: 300+1x30}
      - {series: 'posting_engine_store_used_bytes{cluster="c", group="3", replica="a"}', values: 700+0.01x30}
      - {series: 'posting_engine_store_limit_bytes{cluster="c", group="0", replica="a"}', values: 1000x30}
      - {series: 'posting_engine_store_limit_bytes{cluster="c", group="1", replica="a"}', values: 1000x30}
      - {series: 'posting_engine_store_limit_bytes{cluster="c", group="2", replica="a"}', values: 1000x30}
      - {series: 'posting_engine_store_limit_bytes{cluster="c", group="3", replica="a"}', values: 1000x30}
    alert_rule_test:
      - eval_time: 30m
        alertname: PostingEngineStoreFilling
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "0"}
            exp_annotations:
              summary: The store of group 0 has used 85% of its size limit
              description: >-
                At the limit the group refuses writes, even if its disks have free space. Raise `store_map_bytes_max` under
                `limits` in cluster.yml, then restart the replicas one at a time.
          - exp_labels: {severity: warning, cluster: c, group: "1"}
            exp_annotations:
              summary: The store of group 1 has used 90% of its size limit
              description: >-
                At the limit the group refuses writes, even if its disks have free space. Raise `store_map_bytes_max` under
                `limits` in cluster.yml, then restart the replicas one at a time.
          - exp_labels: {severity: warning, cluster: c, group: "2"}
            exp_annotations:
              summary: The store of group 2 has used 33% of its size limit
              description: >-
                At the limit the group refuses writes, even if its disks have free space. Raise `store_map_bytes_max` under
                `limits` in cluster.yml, then restart the replicas one at a time.

  - name: one replica's reservations and a router's split accounts are above 80% of their limits
    interval: 1m
    input_series:
      - {series: 'posting_engine_capacity_used{cluster="c", group="0", replica="a", resource="open_reservations"}', values: 850x10}
      - {series: 'posting_engine_capacity_limit{cluster="c", group="0", replica="a", resource="open_reservations"}', values: 1000x10}
      - {series: 'posting_engine_capacity_used{cluster="c", group="0", replica="b", resource="open_reservations"}', values: 850x10}
      - {series: 'posting_engine_capacity_limit{cluster="c", group="0", replica="b", resource="open_reservations"}', values: 4000x10}
      - {series: 'posting_engine_capacity_used{cluster="c", group="0", replica="a", resource="accounts"}', values: 790x10}
      - {series: 'posting_engine_capacity_limit{cluster="c", group="0", replica="a", resource="accounts"}', values: 1000x10}
      - {series: 'posting_engine_capacity_used{cluster="c", group="0", replica="a", resource="store_bytes"}', values: 900x10}
      - {series: 'posting_engine_capacity_limit{cluster="c", group="0", replica="a", resource="store_bytes"}', values: 1000x10}
      - {series: 'posting_engine_capacity_used{cluster="c", resource="split_accounts"}', values: 900x10}
      - {series: 'posting_engine_capacity_limit{cluster="c", resource="split_accounts"}', values: 1000x10}
    alert_rule_test:
      - eval_time: 10m
        alertname: PostingEngineCapacityFilling
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "0", resource: open_reservations}
            exp_annotations:
              summary: The resource open_reservations is at 85% of its limit
              description: >-
                Requests that need more of this resource will fail at the limit. Run `posting-engine describe` to find the
                process, and follow the runbook's remedy for the resource.
          - exp_labels: {severity: warning, cluster: c, resource: split_accounts}
            exp_annotations:
              summary: The resource split_accounts is at 90% of its limit
              description: >-
                Requests that need more of this resource will fail at the limit. Run `posting-engine describe` to find the
                process, and follow the runbook's remedy for the resource.

  - name: a disk fills by 5 GB an hour, with 100 GB left
    interval: 5m
    input_series:
      - {series: 'posting_engine_disk_free_bytes{cluster="c", group="0", replica="b"}', values: 100000000000-420000000x20}
    promql_expr_test:
      - expr: count(ALERTS{alertname="PostingEngineDiskFilling", alertstate="firing"})
        eval_time: 90m
        exp_samples: [{labels: '{}', value: 1}]

  - name: the last backup is over a day old, and a replica of group 1 reports a lower age
    interval: 5m
    input_series:
      - {series: 'posting_engine_backup_age_seconds{cluster="c", group="0", replica="a"}', values: 90000+300x20}
      - {series: 'posting_engine_backup_age_seconds{cluster="c", group="0", replica="b"}', values: 90000+300x20}
      - {series: 'posting_engine_backup_age_seconds{cluster="c", group="1", replica="a"}', values: 90000+300x20}
      - {series: 'posting_engine_backup_age_seconds{cluster="c", group="1", replica="b"}', values: 0+300x20}
    alert_rule_test:
      - {eval_time: 1h, alertname: PostingEngineBackupLate}
      - eval_time: 80m
        alertname: PostingEngineBackupLate
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "0"}
            exp_annotations:
              summary: The last backup of group 0 is 1d 2h 20m 0s old
              description: >-
                Run `posting-engine backup`. The threshold is 26 hours. If no backup has ever reached the group,
                the age is measured from the latest restart.

  - name: each replica and the router are restarted in turn, the leader last
    interval: 15s
    input_series:
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x20 0x3 1x30}
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="b"}', values: 1x4 0x3 1x46}
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="c"}', values: 1x12 0x3 1x38}
      - {series: 'up{job="posting-engine", cluster="c", router="0"}', values: 1x30 0x3 1x20}
      - {series: 'posting_engine_is_leader{cluster="c", group="0", replica="a"}', values: 1x19 0 stale _x2 0x30}
      - {series: 'posting_engine_is_leader{cluster="c", group="0", replica="b"}', values: 0x4 stale _x2 0x11 1x33}
      - {series: 'posting_engine_is_leader{cluster="c", group="0", replica="c"}', values: 0x12 stale _x2 0x38}
      - {series: 'posting_engine_disk_nearly_full{cluster="c", group="0", replica="a"}', values: 0x20 stale _x2 0x30}
      - {series: 'posting_engine_oldest_open_chain_seconds{cluster="c", group="0", replica="b"}', values: 0x19 2 5 0x32}
      - {series: 'posting_engine_router_calls_refused_total{cluster="c", router="0"}', values: 5x30 stale _x2 0x20}
      - {series: 'posting_engine_router_transfers_unanswered_total{cluster="c", router="0", reason="fate_unknown"}', values: 0x20 3x10 stale _x2 0x20}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[13m])', eval_time: 13m, exp_samples: []}

  - name: a replica is partitioned from its peers but still reachable by Prometheus
    interval: 15s
    input_series:
      - {series: 'posting_engine_is_leader{cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'posting_engine_leader_known{cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'posting_engine_leader_known{cluster="c", group="0", replica="b"}', values: 1x4 0x36}
    alert_rule_test:
      - eval_time: 7m
        alertname: PostingEngineReplicaBehind
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "0", replica: b}
            exp_annotations: {summary: "Replica b of group 0 is lagging or cannot reach its leader"}

  - name: a standby follows a healthy cluster, or is monitored by a separate Prometheus
    interval: 15s
    input_series:
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'posting_engine_is_leader{cluster="c", group="0", replica="a"}', values: 1x40}
      - {series: 'up{job="posting-engine", cluster="c", group="0", replica="a", standby="yes"}', values: 0x40}
      - {series: 'up{job="posting-engine", cluster="d", group="0", replica="a", standby="yes"}', values: 1x40}
      - {series: 'posting_engine_is_leader{cluster="d", group="0", replica="a", standby="yes"}', values: 0x40}
      - {series: 'posting_engine_oldest_open_chain_seconds{cluster="d", group="0", standby="yes"}', values: 900x40}
      - {series: 'posting_engine_backup_age_seconds{cluster="d", group="0", standby="yes"}', values: 900000x40}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname!="PostingEngineProcessDown", alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: cold storage fails briefly for one group, and loses an object of another
    interval: 1m
    input_series:
      - {series: 'posting_engine_cold_failing{cluster="c", group="0", replica="a"}', values: 0x9 1x5}
      - {series: 'posting_engine_cold_failing{cluster="c", group="1", replica="a"}', values: 1x15}
      - {series: 'posting_engine_cold_damaged_objects{cluster="c", group="0", replica="a"}', values: 0x15}
      - {series: 'posting_engine_cold_damaged_objects{cluster="c", group="1", replica="a"}', values: 1x15}
    alert_rule_test:
      - eval_time: 14m
        alertname: PostingEngineColdStorageFailing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, group: "1"}
            exp_annotations: {summary: "Group 1 cannot move history to cold storage, or cannot read it back"}
      - eval_time: 3m
        alertname: PostingEngineColdHistoryDamaged
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, group: "1"}
            exp_annotations: {summary: "An object with the history of group 1 is missing or damaged"}

  - name: one gateway is busy and failing, another only refuses payments and restarts, and a cluster has lost its gateway
    interval: 1m
    input_series:
      - {series: 'up{job="posting-engine", cluster="c", gateway="a"}', values: 1x20}
      - {series: 'up{job="posting-engine", cluster="c", gateway="b"}', values: 1x16 0x3}
      - {series: 'up{job="posting-engine", cluster="d", gateway="a"}', values: 0x20}
      - {series: 'process_cpu_seconds_total{job="posting-engine", cluster="c", gateway="a"}', values: 0+58x20}
      - {series: 'process_cpu_seconds_total{job="posting-engine", cluster="c", gateway="b"}', values: 0+30x20}
      - {series: 'posting_engine_gateway_responses_total{cluster="c", gateway="a", status="201"}', values: 0+90x20}
      - {series: 'posting_engine_gateway_responses_total{cluster="c", gateway="a", status="503"}', values: 0+10x20}
      - {series: 'posting_engine_gateway_responses_total{cluster="c", gateway="b", status="422"}', values: 0+90x20}
      - {series: 'posting_engine_gateway_responses_total{cluster="c", gateway="b", status="503"}', values: 0x15 50x4}
    alert_rule_test:
      - eval_time: 19m
        alertname: PostingEngineGatewaysDown
        exp_alerts:
          - exp_labels: {severity: critical, cluster: d}
            exp_annotations: {summary: No HTTP gateway is responding}
      - eval_time: 17m
        alertname: PostingEngineGatewayErrors
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, gateway: a}
            exp_annotations: {summary: The gateway a fails 10% of its requests}
      - eval_time: 19m
        alertname: PostingEngineGatewayBusy
        exp_alerts:
          - exp_labels: {severity: warning, job: posting-engine, cluster: c, gateway: a}
            exp_annotations: {summary: The gateway a uses nearly all of its core}

  - name: a secure cluster does not enforce roles
    interval: 1m
    input_series:
      - {series: 'posting_engine_roles_enforced{cluster="c", router="0"}', values: 0x15}
      - {series: 'posting_engine_roles_enforced{cluster="d", router="0"}', values: 1x15}
    alert_rule_test:
      - eval_time: 15m
        alertname: PostingEngineRolesNotEnforced
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: Every authenticated caller may do everything
              description: "Grant each caller its roles, test them with `posting-engine roles policy trial`, and then run `posting-engine roles policy enforced`."
