# Alerts for the store and the shop. docs/operate/operations.md#alarms says what each means, and what to do.
#
# severity: page    wake somebody: customers notice, or soon will
# severity: ticket  look at it on a working day
groups:
  - name: kvstore
    rules:
      - alert: KvstoreDown
        expr: up{job="kvstore"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not respond. One more lost node, and the cluster may stand still"
      - alert: KvstoreNoLeader
        expr: kvstore_has_leader == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} knows no leader: no majority can be reached"
      - alert: KvstoreStorageFailed
        expr: kvstore_storage_failed == 1
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full or broken"
      - alert: KvstoreQuota
        expr: kvstore_alarm{alarm="quota"} == 1
        labels: {severity: page}
        annotations:
          summary: "The store has reached its quota, and takes no new records"
      - alert: KvstoreQuotaSoon
        expr: sum by (instance) (kvstore_size_bytes) > 0.75 * sum by (instance) (kvstore_quota_bytes > 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The store has {{ $value | humanize1024 }}B. At its quota, it takes no new records"
      # A change of the leader counts twice: one node stops, and another one begins.
      - alert: KvstoreElections
        expr: sum by (job, cluster) (increase(kvstore_leader_changes_total[15m])) > 6
        labels: {severity: ticket}
        annotations:
          summary: "The leader changes again and again: a machine or a network pauses"
      # Beyond this, the node says that it is not ready.
      - alert: KvstorePeerLags
        expr: kvstore_peer_lag_entries > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind: it is slow or cut off"
      - alert: KvstorePeerCannotCatchUp
        expr: kvstore_alarm{alarm=~"follower_too_slow|snapshot_failed"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A node cannot catch up ({{ $labels.alarm }}). `kvstore status` names it"
      - alert: KvstoreNodeStalled
        expr: kvstore_alarm{alarm=~"disk_stalled|follower_stalled"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "A node makes no progress ({{ $labels.alarm }}). `kvstore health` names it"
      - alert: KvstoreDamage
        expr: kvstore_alarm{alarm=~"state_damaged|entries_lost|replicas_differ"} == 1
        labels: {severity: page}
        annotations:
          summary: "Data on a node was damaged or lost ({{ $labels.alarm }}). `kvstore health` says what to do"
      - alert: KvstoreWritesWait
        expr: min_over_time(kvstore_waiting{queue="writes"}[5m]) > 10000
        labels: {severity: page}
        annotations:
          summary: "More is written than {{ $labels.instance }} can take"
      - alert: KvstoreWatchesLag
        expr: min_over_time(kvstore_watches_lagging[15m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} watches on {{ $labels.instance }} are slower than the changes"
      # A key that is costly all the time waits for most of it. Gateways have the same metric.
      - alert: KvstoreCostlyKey
        expr: rate(kvstore_key_held_seconds_total[2m]) > 0.2
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The access key {{ $labels.key }} takes too much time of {{ $labels.instance }}, and is slowed down"
      - alert: KvstoreStrangers
        expr: sum by (instance, reason) (increase(kvstore_refused_input_total[10m])) > 10
        labels: {severity: ticket}
        annotations:
          summary: "Something that is not a client talks to {{ $labels.instance }} ({{ $labels.reason }})"
      - alert: KvstoreCertificateExpires
        expr: kvstore_certificate_expiry_seconds < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.instance }} is valid for another {{ $value | humanizeDuration }}"
      - alert: KvstoreCertificateExpiresNow
        expr: kvstore_certificate_expiry_seconds < 3 * 86400
        labels: {severity: page}
        annotations:
          summary: "Others refuse {{ $labels.instance }} in {{ $value | humanizeDuration }}: renew its certificate"
      - alert: KvstoreDiskSoonFull
        expr: kvstore_disk_free_bytes < 0.2 * kvstore_disk_total_bytes
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Less than a fifth of the disk of {{ $labels.instance }} is free"
      # A step of a compaction needs up to 512 MiB, and a new file of the log 64 MiB.
      - alert: KvstoreDiskAlmostFull
        expr: kvstore_disk_free_bytes < 2^30
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Less than 1 GiB of the disk of {{ $labels.instance }} is free"
      # Three quarters of the limit in ../kubernetes. Change it if your machines have more or less.
      - alert: KvstoreMemory
        expr: kvstore_memory_bytes > 3 * 2^30
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses more than 3 GiB of memory"
      - alert: KvstoreCompactionsLag
        expr: avg_over_time(kvstore_rocksdb_writes_slowed[10m]) > 0.2
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB on {{ $labels.instance }} slows down writes: the disk or the CPU is too slow"
      - alert: KvstoreSnapshotsRepeat
        expr: increase(kvstore_snapshots_installed_total[1h]) > 2.5
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} falls behind again and again, and needs snapshots"
      # A node that is cut off has old news of backups. So the best news in a cluster counts.
      - alert: KvstoreBackupFailed
        expr: min by (cluster) (kvstore_alarm{alarm="backup_failed"}) == 1
        labels: {severity: page}
        annotations:
          summary: "A backup of {{ $labels.cluster }} has failed, or has a gap. The console has the reason"
      # The follower is dead, cut off or behind. After an hour, the cluster has forgotten changes that it lacks.
      # If you make only single backups, delete this alert and the next one.
      - alert: KvstoreBackupLate
        expr: min by (cluster) (kvstore_backup_follower_age_seconds) > 120
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The follower of backups of {{ $labels.cluster }} is dead or behind: new changes are not saved"
      # A new or restored cluster. The first base of a large store takes some time.
      - alert: KvstoreBackupNotFollowed
        expr: count by (cluster) (kvstore_revision) unless count by (cluster) (kvstore_backup_follower_age_seconds)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "No follower of backups has ever saved {{ $labels.cluster }}"
      # For a backup of any kind. One every night is enough.
      - alert: KvstoreBackupOld
        expr: >
          count by (cluster) (kvstore_revision)
          unless min by (cluster) (kvstore_backup_age_seconds) < 26 * 3600
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.cluster }} has no backup of the last 26 hours"

  - name: shop
    rules:
      - alert: ShopDown
        expr: up{job="shop"} == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.service }} on {{ $labels.instance }} does not respond"
      - alert: ShopErrors
        expr: >
          sum by (service) (rate(http_request_seconds_count{status=~"5.."}[5m]))
          > 0.02 * sum by (service) (rate(http_request_seconds_count[5m]))
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "More than 2 % of the requests to {{ $labels.service }} fail"
      # Each worker has its own share of the jobs, so the latest one counts.
      # Without any worker, nothing is paid, and no worker can say so. So the missing lag counts as well.
      - alert: ShopJobsLate
        expr: max(jobs_lag_seconds{service="worker"}) > 120 or absent(max(jobs_lag_seconds{service="worker"}))
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Payments and refunds wait: there are too few workers, or none works"
      # Until the order service has these events, it does not know of revoked sessions and of erased accounts.
      - alert: ShopOrdersBehindUsers
        expr: max(webhook_lag_seconds{subscriber="orders"}) > 120
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Orders does not take the events of users: check --orders-url and USERS_EVENTS_SECRET"
      - alert: ShopSubscriberLags
        expr: max by (service, subscriber) (webhook_lag_seconds{subscriber!="orders"}) > 3600
        labels: {severity: ticket}
        annotations:
          summary: "Subscription {{ $labels.subscriber }} of {{ $labels.service }} is more than an hour behind"
      - alert: ShopEventsGivenUp
        expr: sum by (service, subscriber) (increase(webhooks_total{outcome=~"given_up|missed"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Events for subscription {{ $labels.subscriber }} of {{ $labels.service }} were given up"
      # `closed`: run reconcile-credit. `daily_limit`: staff refund a lot as credit, or a thief has the secret.
      - alert: ShopCreditStopped
        expr: sum by (reason) (increase(store_credit_stopped_total[15m])) > 0
        labels: {severity: page}
        annotations:
          summary: "The user service stops store credit: {{ $labels.reason }}. See docs/shop/store-credit.md"
      - alert: ShopJobsParked
        expr: sum by (kind, code) (increase(jobs_ended_total{outcome="parked"}[15m])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "A job {{ $labels.kind }} needs a person: {{ $labels.code }}"
