# Prometheus's alert rules for posting-engine; `rule_files` of prometheus.yml names this file. The labels cluster, group,
# replica and router come with the targets that `posting-engine targets` writes, and standby with those of a standby, which
# nobody leads or backs up. alerts_test.yml has an outage for each.
groups:
  - name: posting-engine
    rules:
      # A frozen process says nothing, so that its own figures cannot tell: what counts is who is missing.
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
          summary: Group {{ $labels.group }} has no leader, or no majority of its replicas
          description: Nothing can be posted to its accounts. `posting-engine describe` names the replicas that are silent.

      - alert: PostingEngineProcessDown
        expr: up{job="posting-engine"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The process, or its machine, is down. If it stays so, `posting-engine replace` makes a new replica.

      - alert: PostingEngineDiskFull
        # `disk_nearly_full` is also 1 for a full store, which has another remedy and its own alert.
        expr: posting_engine_disk_nearly_full == 1 unless posting_engine_store_nearly_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of replica {{ $labels.replica }} of group {{ $labels.group }} is nearly full
          description: It leads no more where another can, or refuses writes. Free some space; it goes on by itself.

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

      - alert: PostingEngineTransferStuck
        expr: max by (cluster, group) (posting_engine_oldest_open_chain_seconds{standby=""}) > 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A transfer between groups has been open for {{ $value | humanizeDuration }} in group {{ $labels.group }}
          description: A group that it needs is down; `posting-engine open` names it. It ends by itself once that is back.

      - alert: PostingEngineBackupLate
        expr: min by (cluster, group) (posting_engine_backup_age_seconds{standby=""}) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup of group {{ $labels.group }} is {{ $value | humanizeDuration }} old
          description: >-
            Run `posting-engine backup`. The limit is a day and two hours; after a restart of all replicas they count from
            there until the next backup.

      - alert: PostingEngineTransfersUnanswered
        expr: |
          sum by (cluster) (rate(posting_engine_router_transfers_unanswered_total{
            reason=~"fate_unknown|group_unreachable|deadline_passed|not_leader|not_ready"}[5m])) > 0.1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Callers are left without an outcome {{ $value | humanize }} times a second
          description: The routers' logs name callers, first ids, and the groups that are silent.

      - alert: PostingEngineOverloaded
        expr: |
          rate(posting_engine_refused_by_admission_total[5m]) > 0
          or rate(posting_engine_router_calls_refused_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses what it cannot keep up with"
          description: Nothing of that is logged, and clients ask again; `posting-engine hot` tells whether one account does it.

      - alert: PostingEngineReplicaBehind
        # Who is cut off from its peers knows of nothing that it lacks, and of no leader.
        expr: |
          posting_engine_commit_index - posting_engine_applied_index > 10000
          or (posting_engine_leader_known{standby=""} == 0 and on (cluster, group) posting_engine_is_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} cannot keep up, or hears no leader

      - alert: PostingEngineSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (cluster, group, replica, le) (rate(posting_engine_sync_seconds_bucket[5m])))
          > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Syncs of replica {{ $labels.replica }} of group {{ $labels.group }} take {{ $value | humanizeDuration }}
          description: The disk of the log bounds every post.

      - alert: PostingEngineReusedId
        expr: max by (cluster, group) (posting_engine_reused_ids_open) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An id was used for two payments
          description: "`posting-engine reconcile` names it. Reverse the payment that is wrong."

      - alert: PostingEngineDataDamaged
        expr: posting_engine_damage_found == 1
        labels: {severity: critical}
        annotations:
          summary: Replica {{ $labels.replica }} of group {{ $labels.group }} found damage in what it wrote
          description: "`posting-engine describe` says where; `posting-engine replace` makes a new replica of the others."

      - alert: PostingEngineClockWrong
        expr: posting_engine_clock_wrong == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A clock of group {{ $labels.group }} is wrong
          description: "`posting-engine describe` names the machine; set its clock right."

      - alert: PostingEngineCertificateExpires
        expr: posting_engine_certificate_expires_seconds < 1e6
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}
          description: "`posting-engine certs --renew` makes new ones; nothing needs a restart."
