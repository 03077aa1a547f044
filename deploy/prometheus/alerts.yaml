# Alerts for the store and the shop. See docs/operate/operations.md#alarms for the runbook.
#
# severity: page    urgent: customers are affected, or soon will be
# severity: ticket  can wait until the next working day
groups:
  - name: kvstore
    rules:
      - alert: KvstoreDown
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is not responding. The cluster may lose quorum if another node fails"
      - alert: KvstoreNoLeader
        expr: kvstore_has_leader == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no leader and cannot reach a quorum"
      - alert: KvstoreStorageFailed
        expr: kvstore_storage_failed == 1
        labels: {severity: page}
        annotations:
          summary: "The disk on {{ $labels.instance }} is full or has failed"
      - alert: KvstoreQuota
        expr: kvstore_alarm{alarm="quota"} == 1
        labels: {severity: page}
        annotations:
          summary: "The store has reached its quota and is rejecting new records"
      - alert: KvstoreQuotaSoon
        expr: sum by (instance) (kvstore_size_bytes) > 0.75 * sum by (instance) (kvstore_quota_bytes > 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The store holds {{ $value | humanize1024 }}B and will reject new records when it reaches its quota"
      # Each leader change is counted twice, by the old leader and by the new one.
      - alert: KvstoreElections
        expr: sum by (job, cluster) (increase(kvstore_leader_changes_total[15m])) > 6
        labels: {severity: ticket}
        annotations:
          summary: "Frequent leader changes: check for machine or network stalls"
      # Above this lag, the node reports itself as not ready.
      - alert: KvstorePeerLags
        expr: kvstore_peer_lag_entries > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind: it is slow or unreachable"
      - alert: KvstorePeerCannotCatchUp
        expr: kvstore_alarm{alarm=~"follower_too_slow|snapshot_failed"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A node cannot catch up ({{ $labels.alarm }}). Run `kvstore status` to identify it"
      - alert: KvstoreNodeStalled
        expr: kvstore_alarm{alarm=~"disk_stalled|follower_stalled"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A node has stalled ({{ $labels.alarm }}). Run `kvstore health` to identify it"
      - alert: KvstoreDamage
        expr: kvstore_alarm{alarm=~"state_damaged|entries_lost|replicas_differ"} == 1
        labels: {severity: page}
        annotations:
          summary: "Data on a node was damaged or lost ({{ $labels.alarm }}). Run `kvstore health` for instructions"
      - alert: KvstoreWritesWait
        expr: min_over_time(kvstore_waiting{queue="writes"}[5m]) > 10000
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot keep up with the write load"
      - alert: KvstoreWatchesLag
        expr: min_over_time(kvstore_watches_lagging[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} watches on {{ $labels.instance }} are lagging"
      # An access key with consistently expensive requests is throttled most of the time. Gateways export this too.
      - alert: KvstoreCostlyKey
        expr: rate(kvstore_key_held_seconds_total[2m]) > 0.2
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Access key {{ $labels.key }} is being throttled for using too much time on {{ $labels.instance }}"
      - alert: KvstoreStrangers
        expr: sum by (instance, reason) (increase(kvstore_refused_input_total[10m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is receiving invalid traffic ({{ $labels.reason }})"
      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_expiry_seconds < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
      - alert: KvstoreCertificateExpiresNow
        expr: kvstore_certificate_expiry_seconds < 3 * 86400
        labels: {severity: page}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}: renew it now"
      - alert: KvstoreDiskSoonFull
        expr: kvstore_disk_free_bytes < 0.2 * kvstore_disk_total_bytes
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has less than 20% free disk space"
      # A compaction step needs up to 512 MiB, and a new log segment 16 MiB.
      - alert: KvstoreDiskAlmostFull
        expr: kvstore_disk_free_bytes < 2^30
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has less than 1 GiB of free disk space"
      # Three quarters of the memory limit in ../kubernetes. Adjust it to your machines.
      - alert: KvstoreMemory
        expr: kvstore_memory_bytes > 3 * 2^30
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is using more than 3 GiB of memory"
      - alert: KvstoreCompactionsLag
        expr: avg_over_time(kvstore_rocksdb_writes_slowed[10m]) > 0.2
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB on {{ $labels.instance }} is throttling writes: the disk or CPU is too slow"
      - alert: KvstoreSnapshotsRepeat
        expr: increase(kvstore_snapshots_installed_total[1h]) > 2.5
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} keeps falling so far behind that it needs a snapshot"
      # A partitioned node reports stale backup status, so use the minimum across the cluster.
      - alert: KvstoreBackupFailed
        expr: min by (cluster) (kvstore_alarm{alarm="backup_failed"}) == 1
        labels: {severity: page}
        annotations:
          summary: "A backup of {{ $labels.cluster }} has failed or has a gap. See the console for details"
      # After an hour, the cluster compacts away the changes that the continuous backup has missed.
      # If you take only one-off backups, delete this alert and the next.
      - alert: KvstoreBackupLate
        expr: min by (cluster) (kvstore_backup_follower_age_seconds) > 120
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The continuous backup of {{ $labels.cluster }} is down or lagging: recent changes are not backed up"
      # For new or restored clusters. The delay allows for the first base backup of a large store.
      - alert: KvstoreBackupNotFollowed
        expr: count by (cluster) (kvstore_revision) unless count by (cluster) (kvstore_backup_follower_age_seconds)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.cluster }} has never had a continuous backup"
      # Any kind of backup counts, so a nightly one is enough.
      - alert: KvstoreBackupOld
        expr: >
          count by (cluster) (kvstore_revision)
          unless min by (cluster) (kvstore_backup_age_seconds) < 26 * 3600
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.cluster }} has not been backed up in the last 26 hours"

  - name: shop
    rules:
      - alert: ShopDown
        expr: up{job="shop"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.service }} on {{ $labels.instance }} is not responding"
      - alert: ShopErrors
        expr: >
          sum by (service) (rate(http_request_seconds_count{status=~"5.."}[5m]))
          > 0.02 * sum by (service) (rate(http_request_seconds_count[5m]))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "More than 2% of requests to {{ $labels.service }} are failing"
      # Jobs are divided among the workers, so use the highest lag. If no worker is running, payments stop and the
      # metric disappears, so alert on its absence too.
      - alert: ShopJobsLate
        expr: max(jobs_lag_seconds{service="worker"}) > 120 or absent(max(jobs_lag_seconds{service="worker"}))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Payments and refunds are delayed: the workers are overloaded or down"
      # The order service learns of revoked sessions and erased accounts only through these events.
      - alert: ShopOrdersBehindUsers
        expr: max(webhook_lag_seconds{subscriber="orders"}) > 120
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "User events are not reaching the order service: check --orders-url and USERS_EVENTS_SECRET"
      - alert: ShopSubscriberLags
        expr: max by (service, subscriber) (webhook_lag_seconds{subscriber!="orders"}) > 3600
        labels: {severity: ticket}
        annotations:
          summary: "Subscription {{ $labels.subscriber }} of {{ $labels.service }} is more than an hour behind"
      - alert: ShopEventsGivenUp
        expr: sum by (service, subscriber) (increase(webhooks_total{outcome=~"given_up|missed"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Events for subscription {{ $labels.subscriber }} of {{ $labels.service }} could not be delivered"
      # `closed`: run reconcile-credit. `daily_limit`: staff have refunded a lot as credit, or the secret has leaked.
      - alert: ShopCreditStopped
        expr: sum by (reason) (increase(store_credit_stopped_total[15m])) > 0
        labels: {severity: page}
        annotations:
          summary: "The user service is rejecting store credit requests: {{ $labels.reason }}. See docs/shop/store-credit.md"
      - alert: ShopJobsParked
        expr: sum by (kind, code) (increase(jobs_ended_total{outcome="parked"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "A job ({{ $labels.kind }}) was dead-lettered and needs attention: {{ $labels.code }}"
      # Not a page, because some incidents can wait. Confirmed outages of payments or emails also fail /uptime.
      - alert: ShopIncident
        expr: max by (service, kind) (incidents_open) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.service }} reports {{ $labels.kind }}. See the overview in the back office"
