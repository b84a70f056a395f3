# Alerts for Restante. Each has an entry in docs/how-to/respond-to-alerts.md, and tests in alerts.test.yml.
#
# A cluster is one Prometheus job whose name starts with "restante". Every selector says so in the same words, which the Helm
# chart replaces. Series of the replicated state are taken only from servers that are serving, because a server that is cut
# off keeps reporting its last state.
groups:
  - name: restante.cluster
    rules:
      - alert: RestanteClusterDown
        expr: max by (job) (up{job=~"restante.*"}) == 0 or absent(up{job=~"restante.*"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No Restante server can be scraped
          description: No server answers Prometheus. Either all are down, or scraping is misconfigured.
          runbook_url: docs/how-to/respond-to-alerts.md#restanteclusterdown

      - alert: RestanteNoLeader
        expr: max by (job) (restante_has_leader{job=~"restante.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader
          description: '{{ $labels.job }} accepts and delivers no messages.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantenoleader

      - alert: RestanteQuorumAtRisk
        expr: |
          max by (job) (restante_voters_reachable{job=~"restante.*"}) < max by (job) (restante_voters{job=~"restante.*"})
          and
          max by (job) (restante_voters_reachable{job=~"restante.*"}) == floor(max by (job) (restante_voters{job=~"restante.*"}) / 2) + 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: One more failure stops the cluster
          description: Only {{ $value }} voters of {{ $labels.job }} are reachable, which is the smallest majority.
          runbook_url: docs/how-to/respond-to-alerts.md#restantequorumatrisk

      # The leader's view also covers a server that has disappeared from service discovery.
      - alert: RestanteServerDown
        expr: |
          max by (job, server) (
            restante_server_reachable{job=~"restante.*"}
            and on (job, instance) restante_role{job=~"restante.*", role="leader"} == 1
          ) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A server is unreachable
          description: The leader of {{ $labels.job }} cannot reach {{ $labels.server }}.
          runbook_url: docs/how-to/respond-to-alerts.md#restanteserverdown

      - alert: RestanteScrapeFailing
        expr: |
          up{job=~"restante.*"} == 0
          and on (job) max by (job) (restante_has_leader{job=~"restante.*"}) == 1
          unless on (job) restante_server_reachable{job=~"restante.*"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A running server cannot be scraped
          description: Prometheus cannot scrape {{ $labels.instance }}, although the cluster reaches all its servers.
          runbook_url: docs/how-to/respond-to-alerts.md#restantescrapefailing

      - alert: RestanteServerNotServing
        expr: |
          restante_serving{job=~"restante.*"} == 0
          and on (job) max by (job) (restante_has_leader{job=~"restante.*"}) == 1
          unless on (job, instance) restante_drained{job=~"restante.*"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A server accepts no clients
          description: '{{ $labels.instance }} is running and is not drained, but accepts no clients.'
          runbook_url: docs/how-to/respond-to-alerts.md#restanteservernotserving

      - alert: RestanteServerLeftDrained
        expr: restante_drained{job=~"restante.*"} == 1
        for: 2h
        labels: { severity: info }
        annotations:
          summary: A server is still drained
          description: '{{ $labels.instance }} has been drained for two hours.'
          runbook_url: docs/how-to/respond-to-alerts.md#restanteserverleftdrained

      # A rolling restart causes at most one election per server.
      - alert: RestanteFrequentElections
        expr: max by (job) (increase(restante_elections_total{job=~"restante.*"}[15m])) > 6
        labels: { severity: warning }
        annotations:
          summary: Leadership is unstable
          description: '{{ $labels.job }} had {{ $value | printf "%.0f" }} elections in 15 minutes.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantefrequentelections

      - alert: RestanteReplicationLag
        expr: |
          max by (job, server) (
            restante_replication_lag_entries{job=~"restante.*"}
            and on (job, instance, server) restante_server_reachable{job=~"restante.*"} == 1
          ) > 1000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A server is falling behind
          description: '{{ $labels.server }} is {{ $value | humanize }} log entries behind the leader of {{ $labels.job }}.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantereplicationlag

      - alert: RestanteClockSkew
        expr: max by (job, server) (abs(restante_clock_skew_seconds{job=~"restante.*"})) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A server's clock is wrong
          description: The clock of {{ $labels.server }} differs from that of {{ $labels.job }} by {{ $value | humanizeDuration }}.
          runbook_url: docs/how-to/respond-to-alerts.md#restanteclockskew

      # A short-lived certificate is always within 21 days of its end, so the server says whether its renewal is overdue.
      - alert: RestanteCertificateExpiring
        expr: |
          min by (job, instance, role) (restante_tls_certificate_expiry_timestamp_seconds{job=~"restante.*"}) - time() < 21 * 86400 > 0
          unless on (job, instance, role) restante_tls_certificate_expiring{job=~"restante.*"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A certificate expires soon
          description: The {{ $labels.role }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook_url: docs/how-to/respond-to-alerts.md#restantecertificateexpiring

      - alert: RestanteCertificateExpired
        expr: min by (job, instance, role) (restante_tls_certificate_expiry_timestamp_seconds{job=~"restante.*"}) - time() <= 0
        labels: { severity: critical }
        annotations:
          summary: A certificate has expired
          description: The {{ $labels.role }} certificate of {{ $labels.instance }} has expired, so new connections fail.
          runbook_url: docs/how-to/respond-to-alerts.md#restantecertificateexpired

      - alert: RestanteHistoryForked
        expr: max by (job, instance) (restante_history_forked{job=~"restante.*"}) == 1
        labels: { severity: critical }
        annotations:
          summary: Acked messages may exist only on one server
          description: "{{ $labels.instance }} has committed entries that other servers lack. Rescue its data before you replace it."
          runbook_url: docs/how-to/respond-to-alerts.md#restantehistoryforked

      - alert: RestanteStateDiverged
        expr: max by (job, instance) (restante_state_diverged{job=~"restante.*"}) == 1
        labels: { severity: critical }
        annotations:
          summary: A server's state has diverged
          description: The state of {{ $labels.instance }} differs from that of a majority, so it has stopped serving.
          runbook_url: docs/how-to/respond-to-alerts.md#restantestatediverged

      - alert: RestanteStateDisputed
        expr: max by (job) (restante_state_disputed{job=~"restante.*"}) == 1
        labels: { severity: critical }
        annotations:
          summary: The servers' states differ
          description: The servers of {{ $labels.job }} have different states, and no majority agrees. All of them keep serving.
          runbook_url: docs/how-to/respond-to-alerts.md#restantestatedisputed

      - alert: RestanteUpgradeUnfinished
        expr: |
          count by (job) (count by (job, version) (restante_server_info{job=~"restante.*"})) > 1
          or
          max by (job) (restante_supported_feature_level{job=~"restante.*"}) > max by (job) (restante_feature_level{job=~"restante.*"})
        for: 6h
        labels: { severity: info }
        annotations:
          summary: An upgrade is unfinished
          description: The servers of {{ $labels.job }} run different versions, or its feature level is held back.
          runbook_url: docs/how-to/respond-to-alerts.md#restanteupgradeunfinished

  - name: restante.disks
    rules:
      - alert: RestanteDiskFilling
        expr: |
          predict_linear(restante_disk_free_bytes{job=~"restante.*"}[1h], 6 * 3600) < 0
          and restante_disk_free_bytes{job=~"restante.*"}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A disk is filling up
          description: At the rate of the last hour, the disk of {{ $labels.instance }} is full within six hours.
          runbook_url: docs/how-to/respond-to-alerts.md#restantediskfilling

      - alert: RestanteDiskLow
        expr: |
          restante_disk_low{job=~"restante.*"} == 1
          unless on (job, instance) restante_disk_condition{job=~"restante.*", condition="full"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A disk is nearly full
          description: The free space of {{ $labels.instance }} is close to the reserve, below which it rejects sends.
          runbook_url: docs/how-to/respond-to-alerts.md#restantedisklow

      - alert: RestanteDiskFull
        expr: restante_disk_condition{job=~"restante.*", condition="full"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A disk is full
          description: '{{ $labels.instance }} rejects sends until space is freed.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantediskfull

      - alert: RestanteDiskStalled
        expr: max_over_time(restante_disk_condition{job=~"restante.*", condition="stalled"}[10m]) == 1
        labels: { severity: warning }
        annotations:
          summary: A disk has stalled
          description: Writes on {{ $labels.instance }} stopped for several seconds within the last 10 minutes.
          runbook_url: docs/how-to/respond-to-alerts.md#restantediskstalled

      - alert: RestanteDiskSlow
        expr: histogram_quantile(0.99, rate(restante_wal_sync_seconds_bucket{job=~"restante.*"}[5m])) > 0.25
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A disk is slow
          description: One in 100 syncs on {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer.
          runbook_url: docs/how-to/respond-to-alerts.md#restantediskslow

      - alert: RestanteDiskDamaged
        expr: restante_disk_condition{job=~"restante.*", condition="damaged"} == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Damaged data cannot be replaced
          description: '{{ $labels.instance }} has damaged data and cannot copy the state from the others. Do not restart it.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantediskdamaged

      - alert: RestanteDataQuarantined
        expr: restante_quarantined{job=~"restante.*"} > 0
        labels: { severity: warning }
        annotations:
          summary: A server has quarantined damaged data
          description: '{{ $labels.instance }} found damaged data and moved it aside.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantedataquarantined

  - name: restante.object-store
    rules:
      - alert: RestanteBackupBehind
        expr: |
          max by (job) (
            restante_backup_lag_seconds{job=~"restante.*"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) > 10
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The continuous backup is behind
          description: The backup of {{ $labels.job }} lacks the last {{ $value | humanizeDuration }}.
          runbook_url: docs/how-to/respond-to-alerts.md#restantebackupbehind

      # A server without a continuous backup reports no lag, so RestanteBackupBehind cannot fire.
      - alert: RestanteBackupStopped
        expr: |
          max by (job) (restante_serving{job=~"restante.*"}) == 1
          and on (job) count_over_time(restante_backup_lag_seconds{job=~"restante.*"}[1d])
          unless on (job) restante_backup_lag_seconds{job=~"restante.*"}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The continuous backup has stopped
          description: '{{ $labels.job }} had a continuous backup within the last day, and now runs without one.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantebackupstopped

      - alert: RestanteObjectStoreFailing
        expr: rate(restante_object_store_failures_total{job=~"restante.*"}[2m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Requests to the object store keep failing
          description: '{{ $labels.instance }} has had errors from the object store for 10 minutes.'
          runbook_url: docs/how-to/respond-to-alerts.md#restanteobjectstorefailing

      - alert: RestanteObjectsMissing
        expr: max by (job) (restante_objects_missing{job=~"restante.*"}) > 0
        labels: { severity: critical }
        annotations:
          summary: Tiered messages are missing
          description: The object store of {{ $labels.job }} lacks {{ $value | humanize }} objects with messages of topics.
          runbook_url: docs/how-to/respond-to-alerts.md#restanteobjectsmissing

  - name: restante.messages
    rules:
      # The servers decide what is a problem, so this agrees with `restante status` and the console. Muted problems have no series.
      - alert: RestanteWorkProblem
        expr: |
          max by (job, code, namespace, queue) (
            restante_problems{job=~"restante.*", severity!="info", code!="dead_letters"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Work stands still, or is about to
          description: '{{ $labels.job }} has the problem {{ $labels.code }}{{ with $labels.namespace }} in {{ . }}{{ end }}{{ with $labels.queue }}/{{ . }}{{ end }}. `restante status` says what to do.'
          runbook_url: docs/how-to/respond-to-alerts.md#restanteworkproblem

      # This problem has a rule of its own, so that it can be routed or disabled separately.
      - alert: RestanteDeadLetters
        expr: |
          max by (job, namespace, queue) (
            restante_problems{job=~"restante.*", code="dead_letters"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Messages have been dead-lettered
          description: '{{ $labels.namespace }}/{{ $labels.queue }} has dead letters that nothing consumes.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantedeadletters

      # Not increase(): a restarted server replays this counter from a checkpoint, which would look like a reset.
      - alert: RestanteTaskFailing
        expr: |
          (
            max by (job, namespace, queue, task) (max_over_time(restante_task_attempts_total{job=~"restante.*", outcome="failed"}[10m]))
            -
            max by (job, namespace, queue, task) (max_over_time(restante_task_attempts_total{job=~"restante.*", outcome="failed"}[10m] offset 10m))
          ) >= 10 > (
            max by (job, namespace, queue, task) (max_over_time(restante_task_attempts_total{job=~"restante.*", outcome="acked"}[10m]))
            -
            max by (job, namespace, queue, task) (max_over_time(restante_task_attempts_total{job=~"restante.*", outcome="acked"}[10m] offset 10m))
          ) / 3
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: More than a quarter of a task's attempts fail
          description: '{{ $labels.task }} in {{ $labels.namespace }}/{{ $labels.queue }} has failed {{ $value | humanize }} times in 10 minutes.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantetaskfailing

      # Not increase(): a restarted server replays this counter from a checkpoint, which would look like a reset.
      - alert: RestanteMessagesDropped
        expr: |
          max by (job, reason) (max_over_time(restante_cluster_messages_ended_total{job=~"restante.*", reason=~"dropped|skipped|expired"}[10m]))
          -
          max by (job, reason) (max_over_time(restante_cluster_messages_ended_total{job=~"restante.*", reason=~"dropped|skipped|expired"}[10m] offset 10m))
          > 0
        labels: { severity: warning }
        annotations:
          summary: Messages were discarded unprocessed
          description: '{{ $labels.job }} counted {{ $value | humanize }} messages as {{ $labels.reason }} in 10 minutes.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantemessagesdropped

      - alert: RestanteCursorOvertaken
        expr: |
          max by (job, namespace, topic, cursor) (
            restante_cursor_missed_messages{job=~"restante.*"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: Retention has overtaken a cursor
          description: '{{ $value | humanize }} messages of {{ $labels.namespace }}/{{ $labels.topic }} were removed before {{ $labels.cursor }} read them.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantecursorovertaken

      - alert: RestanteQueueNearLimit
        expr: |
          max by (job, namespace, queue) (
            restante_queue_fullness_ratio{job=~"restante.*"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A queue is nearly full
          description: '{{ $labels.namespace }}/{{ $labels.queue }} is at {{ $value | humanizePercentage }} of its limit.'
          runbook_url: docs/how-to/respond-to-alerts.md#restantequeuenearlimit

      - alert: RestanteNamespaceNearQuota
        expr: |
          max by (job, namespace) (
            restante_namespace_stored_bytes{job=~"restante.*"} / restante_namespace_storage_quota_bytes{job=~"restante.*"}
            and on (job, instance) restante_serving{job=~"restante.*"} == 1
          ) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A namespace is near its storage quota
          description: The namespace {{ $labels.namespace }} uses {{ $value | humanizePercentage }} of its storage quota.
          runbook_url: docs/how-to/respond-to-alerts.md#restantenamespacenearquota

      # Leaves out ordinary backpressure, and what a port scan causes.
      - alert: RestanteLimitReached
        expr: |
          sum by (job, limit) (
            rate(restante_limit_hits_total{job=~"restante.*", limit!~"pending_bytes|outbox_bytes|http_producers|fanout|frames|unauthenticated"}[5m])
          ) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Clients keep hitting a limit
          description: Clients of {{ $labels.job }} keep hitting the limit {{ $labels.limit }}.
          runbook_url: docs/how-to/respond-to-alerts.md#restantelimitreached
