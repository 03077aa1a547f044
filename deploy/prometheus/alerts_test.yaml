# promtool test rules alerts_test.yaml
#
# Each test checks that an alert is inactive at first and firing by the end.
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: KvstoreDown
    interval: 15s
    input_series:
      - series: 'up{instance="10.0.0.1:7441", job="kvstore"}'
        values: 1x8 0x20
    alert_rule_test:
      - {alertname: KvstoreDown, eval_time: 2m30s}
      - alertname: KvstoreDown
        eval_time: 3m30s
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "10.0.0.1:7441 is not responding. The cluster may lose quorum if another node fails"
  - name: KvstoreNoLeader
    interval: 15s
    input_series:
      - series: 'kvstore_has_leader{instance="10.0.0.1:7441", job="kvstore"}'
        values: 1x8 0x20
    alert_rule_test:
      - {alertname: KvstoreNoLeader, eval_time: 2m30s}
      - alertname: KvstoreNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "10.0.0.1:7441 has no leader and cannot reach a quorum"
  - name: KvstoreStorageFailed
    interval: 15s
    input_series:
      - series: 'kvstore_storage_failed{instance="10.0.0.1:7441", job="kvstore"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstoreStorageFailed, eval_time: 2m}
      - alertname: KvstoreStorageFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "The disk on 10.0.0.1:7441 is full or has failed"
  - name: KvstoreQuota
    interval: 15s
    input_series:
      - series: 'kvstore_alarm{instance="10.0.0.1:7441", job="kvstore", alarm="quota"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstoreQuota, eval_time: 2m}
      - alertname: KvstoreQuota
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, alarm: quota}
            exp_annotations:
              summary: "The store has reached its quota and is rejecting new records"
  - name: KvstoreQuotaSoon
    interval: 15s
    input_series:
      - series: 'kvstore_quota_bytes{instance="10.0.0.1:7441", job="kvstore"}'
        values: 17179869184x100
      - series: 'kvstore_size_bytes{instance="10.0.0.1:7441", job="kvstore", of="records"}'
        values: 12e9x8 12.3e9x80
      - series: 'kvstore_size_bytes{instance="10.0.0.1:7441", job="kvstore", of="history"}'
        values: 7e8x100
    alert_rule_test:
      - {alertname: KvstoreQuotaSoon, eval_time: 10m}
      - alertname: KvstoreQuotaSoon
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441"}
            exp_annotations:
              summary: "The store holds 12.11GiB and will reject new records when it reaches its quota"
  - name: KvstoreElections
    interval: 15s
    input_series:
      - series: 'kvstore_leader_changes_total{instance="10.0.0.1:7441", job="kvstore"}'
        values: 0x8 1x8 2x8 3x8 4+1x20
    alert_rule_test:
      - {alertname: KvstoreElections, eval_time: 8m}
      - alertname: KvstoreElections
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: ticket, job: kvstore}
            exp_annotations:
              summary: "Frequent leader changes: check for machine or network stalls"
  - name: KvstorePeerLags
    interval: 15s
    input_series:
      - series: 'kvstore_peer_lag_entries{instance="10.0.0.1:7441", job="kvstore", peer="n2"}'
        values: 0x8 12000x40
    alert_rule_test:
      - {alertname: KvstorePeerLags, eval_time: 6m}
      - alertname: KvstorePeerLags
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, peer: n2}
            exp_annotations:
              summary: "n2 is 12000 entries behind: it is slow or unreachable"
  - name: KvstorePeerCannotCatchUp
    interval: 15s
    input_series:
      - series: 'kvstore_alarm{instance="10.0.0.1:7441", job="kvstore", alarm="follower_too_slow"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstorePeerCannotCatchUp, eval_time: 3m}
      - alertname: KvstorePeerCannotCatchUp
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, alarm: follower_too_slow}
            exp_annotations:
              summary: "A node cannot catch up (follower_too_slow). Run `kvstore status` to identify it"
  - name: KvstoreNodeStalled
    interval: 15s
    input_series:
      - series: 'kvstore_alarm{instance="10.0.0.1:7441", job="kvstore", alarm="disk_stalled"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstoreNodeStalled, eval_time: 3m}
      - alertname: KvstoreNodeStalled
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, alarm: disk_stalled}
            exp_annotations:
              summary: "A node has stalled (disk_stalled). Run `kvstore health` to identify it"
  - name: KvstoreDamage
    interval: 15s
    input_series:
      - series: 'kvstore_alarm{instance="10.0.0.1:7441", job="kvstore", alarm="state_damaged"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstoreDamage, eval_time: 2m}
      - alertname: KvstoreDamage
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, alarm: state_damaged}
            exp_annotations:
              summary: "Data on a node was damaged or lost (state_damaged). Run `kvstore health` for instructions"
  - name: KvstoreWritesWait
    interval: 15s
    input_series:
      - series: 'kvstore_waiting{instance="10.0.0.1:7441", job="kvstore", queue="writes"}'
        values: 900x8 33000x40
    alert_rule_test:
      - {alertname: KvstoreWritesWait, eval_time: 6m}
      - alertname: KvstoreWritesWait
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, queue: writes}
            exp_annotations:
              summary: "10.0.0.1:7441 cannot keep up with the write load"
  - name: KvstoreWatchesLag
    interval: 15s
    input_series:
      - series: 'kvstore_watches_lagging{instance="10.0.0.1:7441", job="kvstore"}'
        values: 0x8 2x80
    alert_rule_test:
      - {alertname: KvstoreWatchesLag, eval_time: 15m}
      - alertname: KvstoreWatchesLag
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "2 watches on 10.0.0.1:7441 are lagging"
  - name: KvstoreCostlyKey
    interval: 15s
    input_series:
      - series: 'kvstore_key_held_seconds_total{instance="10.0.0.1:7441", job="kvstore", key="reports"}'
        values: 0+1x12 22+10x20
    alert_rule_test:
      - {alertname: KvstoreCostlyKey, eval_time: 3m}
      - alertname: KvstoreCostlyKey
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, key: reports}
            exp_annotations:
              summary: "Access key reports is being throttled for using too much time on 10.0.0.1:7441"
  - name: KvstoreStrangers
    interval: 15s
    input_series:
      - series: 'kvstore_refused_input_total{instance="10.0.0.1:7441", job="kvstore", reason="malformed_frame"}'
        values: 0x8 0+5x20
    alert_rule_test:
      - {alertname: KvstoreStrangers, eval_time: 2m}
      - alertname: KvstoreStrangers
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", reason: malformed_frame}
            exp_annotations:
              summary: "10.0.0.1:7441 is receiving invalid traffic (malformed_frame)"
  - name: KvstoreCertificateExpires
    interval: 15s
    input_series:
      - series: 'kvstore_certificate_expiry_seconds{instance="10.0.0.1:7441", job="kvstore"}'
        values: 2592015-15x20
    alert_rule_test:
      - {alertname: KvstoreCertificateExpires, eval_time: 0m}
      - alertname: KvstoreCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "The certificate of 10.0.0.1:7441 expires in 29d 23h 59m 15s"
  - name: KvstoreCertificateExpiresNow
    interval: 15s
    input_series:
      - series: 'kvstore_certificate_expiry_seconds{instance="10.0.0.1:7441", job="kvstore"}'
        values: 259215-15x20
    alert_rule_test:
      - {alertname: KvstoreCertificateExpiresNow, eval_time: 0m}
      - alertname: KvstoreCertificateExpiresNow
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore}
            exp_annotations:
              summary: "The certificate of 10.0.0.1:7441 expires in 2d 23h 59m 15s: renew it now"
  - name: KvstoreDiskSoonFull
    interval: 15s
    input_series:
      - series: 'kvstore_disk_free_bytes{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 50x8 10x80
      - series: 'kvstore_disk_total_bytes{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 100x90
    alert_rule_test:
      - {alertname: KvstoreDiskSoonFull, eval_time: 10m}
      - alertname: KvstoreDiskSoonFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, cluster: shop}
            exp_annotations:
              summary: "10.0.0.1:7441 has less than 20% free disk space"
  - name: KvstoreDiskAlmostFull
    interval: 15s
    input_series:
      - series: 'kvstore_disk_free_bytes{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 2e9x8 1e9x20
    alert_rule_test:
      - {alertname: KvstoreDiskAlmostFull, eval_time: 2m30s}
      - alertname: KvstoreDiskAlmostFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: page, instance: "10.0.0.1:7441", job: kvstore, cluster: shop}
            exp_annotations:
              summary: "10.0.0.1:7441 has less than 1 GiB of free disk space"
  - name: KvstoreMemory
    interval: 15s
    input_series:
      - series: 'kvstore_memory_bytes{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 1e9x8 4e9x80
    alert_rule_test:
      - {alertname: KvstoreMemory, eval_time: 10m}
      - alertname: KvstoreMemory
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, cluster: shop}
            exp_annotations:
              summary: "10.0.0.1:7441 is using more than 3 GiB of memory"
  - name: KvstoreCompactionsLag
    interval: 15s
    input_series:
      - series: 'kvstore_rocksdb_writes_slowed{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 0x40 1x40
    alert_rule_test:
      - {alertname: KvstoreCompactionsLag, eval_time: 11m}
      - alertname: KvstoreCompactionsLag
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, cluster: shop}
            exp_annotations:
              summary: "RocksDB on 10.0.0.1:7441 is throttling writes: the disk or CPU is too slow"
  - name: KvstoreSnapshotsRepeat
    interval: 15s
    input_series:
      - series: 'kvstore_snapshots_installed_total{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 0x8 1x40 2x40 3x40 4x40
    alert_rule_test:
      - {alertname: KvstoreSnapshotsRepeat, eval_time: 10m}
      - alertname: KvstoreSnapshotsRepeat
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7441", job: kvstore, cluster: shop}
            exp_annotations:
              summary: "10.0.0.1:7441 keeps falling so far behind that it needs a snapshot"
  - name: KvstoreBackupFailed
    interval: 15s
    input_series:
      - series: 'kvstore_alarm{instance="10.0.0.1:7441", job="kvstore", cluster="shop", alarm="backup_failed"}'
        values: 0x8 1x20
    alert_rule_test:
      - {alertname: KvstoreBackupFailed, eval_time: 2m}
      - alertname: KvstoreBackupFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, cluster: shop}
            exp_annotations:
              summary: "A backup of shop has failed or has a gap. See the console for details"
  - name: KvstoreBackupLate
    interval: 15s
    input_series:
      - series: 'kvstore_backup_follower_age_seconds{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 5x8 20+15x40
      - series: 'kvstore_backup_follower_age_seconds{instance="10.0.0.2:7441", job="kvstore", cluster="shop"}'
        values: 500+15x50
    alert_rule_test:
      - {alertname: KvstoreBackupLate, eval_time: 4m}
      - alertname: KvstoreBackupLate
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: page, cluster: shop}
            exp_annotations:
              summary: "The continuous backup of shop is down or lagging: recent changes are not backed up"
  - name: KvstoreBackupNotFollowed
    interval: 15s
    input_series:
      - series: 'kvstore_revision{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 1x300
    alert_rule_test:
      - {alertname: KvstoreBackupNotFollowed, eval_time: 50m}
      - alertname: KvstoreBackupNotFollowed
        eval_time: 65m
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: shop}
            exp_annotations:
              summary: "shop has never had a continuous backup"
  - name: KvstoreBackupOld
    interval: 15s
    input_series:
      - series: 'kvstore_revision{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 1x400
      - series: 'kvstore_backup_age_seconds{instance="10.0.0.1:7441", job="kvstore", cluster="shop"}'
        values: 92700+15x400
    alert_rule_test:
      - {alertname: KvstoreBackupOld, eval_time: 65m}
      - alertname: KvstoreBackupOld
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: ticket, cluster: shop}
            exp_annotations:
              summary: "shop has not been backed up in the last 26 hours"
  - name: ShopDown
    interval: 15s
    input_series:
      - series: 'up{instance="10.0.0.1:7442", job="shop", service="users"}'
        values: 1x8 0x20
    alert_rule_test:
      - {alertname: ShopDown, eval_time: 2m30s}
      - alertname: ShopDown
        eval_time: 3m30s
        exp_alerts:
          - exp_labels: {severity: ticket, instance: "10.0.0.1:7442", job: shop, service: users}
            exp_annotations:
              summary: "users on 10.0.0.1:7442 is not responding"
  - name: ShopErrors
    interval: 15s
    input_series:
      - series: 'http_request_seconds_count{instance="10.0.0.1:7442", job="shop", service="orders", status="200"}'
        values: 0+100x60
      - series: 'http_request_seconds_count{instance="10.0.0.1:7442", job="shop", service="orders", status="503"}'
        values: 0+1x20 25+5x40
      # A busy service must not hide the errors of another one.
      - series: 'http_request_seconds_count{instance="10.0.0.1:7442", job="shop", service="users", status="200"}'
        values: 0+10000x60
    alert_rule_test:
      - {alertname: ShopErrors, eval_time: 5m}
      - alertname: ShopErrors
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: page, service: orders}
            exp_annotations:
              summary: "More than 2% of requests to orders are failing"
  - name: ShopJobsLate
    interval: 15s
    input_series:
      - series: 'jobs_lag_seconds{instance="10.0.0.1:7442", job="shop", service="worker"}'
        values: 0x8 0+15x40
    alert_rule_test:
      - {alertname: ShopJobsLate, eval_time: 3m}
      - alertname: ShopJobsLate
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Payments and refunds are delayed: the workers are overloaded or down"
  - name: ShopJobsLate
    interval: 15s
    input_series:
      - series: 'jobs_lag_seconds{instance="10.0.0.1:7442", job="shop", service="worker"}'
        values: 0x8 stale
    alert_rule_test:
      - {alertname: ShopJobsLate, eval_time: 2m}
      - alertname: ShopJobsLate
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Payments and refunds are delayed: the workers are overloaded or down"
  - name: ShopOrdersBehindUsers
    interval: 15s
    input_series:
      - series: 'webhook_lag_seconds{instance="10.0.0.1:7442", job="shop", service="users", subscriber="orders"}'
        values: 0x8 0+15x40
    alert_rule_test:
      - {alertname: ShopOrdersBehindUsers, eval_time: 3m}
      - alertname: ShopOrdersBehindUsers
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "User events are not reaching the order service: check --orders-url and USERS_EVENTS_SECRET"
  - name: ShopSubscriberLags
    interval: 15s
    input_series:
      - series: 'webhook_lag_seconds{instance="10.0.0.1:7442", job="shop", service="orders", subscriber="7"}'
        values: 3400+15x40
    alert_rule_test:
      - {alertname: ShopSubscriberLags, eval_time: 2m}
      - alertname: ShopSubscriberLags
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, service: orders, subscriber: "7"}
            exp_annotations:
              summary: "Subscription 7 of orders is more than an hour behind"
  - name: ShopEventsGivenUp
    interval: 15s
    input_series:
      - series: 'webhooks_total{instance="10.0.0.1:7442", job="shop", service="orders", subscriber="7", outcome="given_up"}'
        values: 0x8 1x80
    alert_rule_test:
      - {alertname: ShopEventsGivenUp, eval_time: 2m}
      - alertname: ShopEventsGivenUp
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, service: orders, subscriber: "7"}
            exp_annotations:
              summary: "Events for subscription 7 of orders could not be delivered"
  - name: ShopCreditStopped
    interval: 15s
    input_series:
      - series: 'store_credit_stopped_total{instance="10.0.0.1:7441", job="shop", service="users", reason="daily_limit"}'
        values: 0x8 1x80
    alert_rule_test:
      - {alertname: ShopCreditStopped, eval_time: 2m}
      - alertname: ShopCreditStopped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, reason: daily_limit}
            exp_annotations:
              summary: "The user service is rejecting store credit requests: daily_limit. See docs/shop/store-credit.md"
  - name: ShopJobsParked
    interval: 15s
    input_series:
      - series: 'jobs_ended_total{instance="10.0.0.1:7442", job="shop", service="worker", kind="pay", outcome="parked", code="provider_unknown"}'
        values: 0x8 1x80
    alert_rule_test:
      - {alertname: ShopJobsParked, eval_time: 2m}
      - alertname: ShopJobsParked
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, kind: pay, code: provider_unknown}
            exp_annotations:
              summary: "A job (pay) was dead-lettered and needs attention: provider_unknown"
  - name: ShopIncident
    interval: 15s
    input_series:
      - series: 'incidents_open{instance="10.0.0.1:7442", job="shop", service="orders", kind="provider_failing"}'
        values: 0x8 1x80
      - series: 'incidents_open{instance="10.0.0.2:7442", job="shop", service="orders", kind="provider_failing"}'
        values: 0x9 1x79
    alert_rule_test:
      - {alertname: ShopIncident, eval_time: 2m}
      - alertname: ShopIncident
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: ticket, service: orders, kind: provider_failing}
            exp_annotations:
              summary: "orders reports provider_failing. See the overview in the back office"
