# Alerts for Prometheus. Each `runbook_url` names a section of docs/runbook.md, at the path where the
# Debian package installs it. If you publish the manual, replace that prefix.
#
# Only the active metaserver exports the cluster's metrics, so a failover changes their target. The
# rules with `without (instance, pod)` keep firing through it, and do not wait for `for` again. They
# use the previous target's last sample until the next target is scraped.
groups:
  - name: tandem
    rules:
      - alert: TandemKeySetsUnserved
        expr: tandem_key_sets_unserved > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} key sets are unavailable"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#key-sets-are-unavailable"
      - alert: TandemKeySetsLost
        expr: tandem_key_sets{state="lost"} > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} key sets have lost all of their replicas"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#key-sets-are-lost"
      - alert: TandemWritesLost
        expr: tandem_key_sets_with_lost_writes > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} key sets have lost acknowledged writes"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#key-sets-are-lost"
      - alert: TandemKeysDamaged
        expr: tandem_key_sets_damaged > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} key sets have keys that are damaged on every replica"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#keys-are-damaged-on-every-replica"
      - alert: TandemMetaserverStoreFull
        expr: tandem_metaserver_store_full > 0
        labels: { severity: critical }
        annotations:
          summary: "The metaserver's disk or etcd is full: no key set can fail over"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-disk-is-full"
      # Only an active metaserver exports tandem_key_sets. A cluster, identified by `job` and
      # `cluster`, should have one if a target exported the metric before, or if no server is
      # connected to a metaserver.
      - alert: TandemMetaserverDown
        expr: |
          (
            group by (job, cluster) (
              (up and on (job, instance) last_over_time(tandem_key_sets{state="available"}[1d]))
              or max by (job, cluster) (tandem_metaserver_connected) == 0
            )
            unless on (job, cluster) tandem_key_sets
          )
          or on () absent(tandem_key_sets)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "No metaserver is active: automatic failover is unavailable"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#no-metaserver-is-active"
      - alert: TandemServerFull
        expr: tandem_server_full == 1
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Server {{ $labels.server }} is full and rejects writes that need more space"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-disk-is-full"
      - alert: TandemServerFilling
        expr: |
          max without (instance, pod) (
            tandem_server_space_used_ratio
            or ignoring (instance, pod) last_over_time(tandem_server_space_used_ratio[2m])
          ) >= 0.85
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} is {{ $value | humanizePercentage }} full"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-disk-is-full"
      - alert: TandemServerDown
        expr: |
          max without (instance, pod) (
            tandem_server_up
            or ignoring (instance, pod) last_over_time(tandem_server_up[2m])
          ) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} is down: the metaserver receives no heartbeats"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-server-is-down"
      - alert: TandemTransactionsBlocked
        expr: tandem_transaction_intents_blocked > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Keys on {{ $labels.instance }} are locked until key set {{ $labels.key_set }} is available"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#key-sets-are-unavailable"
      - alert: TandemStandbyMissing
        expr: |
          max without (instance, pod) (
            tandem_metaserver_up
            or ignoring (instance, pod) last_over_time(tandem_metaserver_up[2m])
          ) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Metaserver {{ $labels.metaserver }} is not registered as a standby and cannot take over"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-metaserver-is-missing"
      - alert: TandemNoHostFailureTolerated
        expr: |
          max without (instance, pod) (
            tandem_tolerated_failures{domain="host"}
            or ignoring (instance, pod) last_over_time(tandem_tolerated_failures{domain="host"}[2m])
          ) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The cluster would not survive the loss of one host"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#the-cluster-is-at-risk"
      - alert: TandemAtRisk
        expr: |
          max without (instance, pod) (
            tandem_risk
            or ignoring (instance, pod) last_over_time(tandem_risk[2m])
          ) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The deployment has a weakness: {{ $labels.risk }}"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#the-cluster-is-at-risk"
      - alert: TandemCopiesMissing
        expr: |
          max without (instance, pod) (
            tandem_key_sets_missing_copies
            or ignoring (instance, pod) last_over_time(tandem_key_sets_missing_copies[2m])
          ) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} key sets have fewer replicas than configured"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-server-is-down"
      - alert: TandemCertificateEnds
        expr: tandem_certificate_ends_seconds - time() < 14 * 86400
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            A certificate of {{ or $labels.process $labels.instance }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-certificate-expires"
      - alert: TandemSidecarCertificateEnds
        expr: tandem_sidecar_certificate_ends_seconds - time() < 14 * 86400
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            A sidecar's certificate for {{ $labels.identity }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-certificate-expires"
      - alert: TandemServerUnreachable
        expr: |
          max without (instance, pod) (
            tandem_server_cut_off_sidecars
            or ignoring (instance, pod) last_over_time(tandem_server_cut_off_sidecars[2m])
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} is up, but {{ $value }} sidecars cannot reach it"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-server-is-unreachable"
      - alert: TandemDamageFound
        # A new active metaserver starts its series at the current count.
        expr: |
          sum without (of) (increase(max without (instance, pod) (tandem_repairs_total)[1d:])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} has found damaged data: check its disk and memory"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-scrub-finds-damage"
      - alert: TandemScrubOverdue
        expr: |
          max without (instance, pod) (
            tandem_scrub_overdue
            or ignoring (instance, pod) last_over_time(tandem_scrub_overdue[2m])
          ) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The scrub of server {{ $labels.server }} is overdue"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-scrub-finds-damage"
      - alert: TandemClockSkew
        expr: abs(tandem_clock_skew_seconds) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.process }} differs from the cluster's by {{ $value | humanizeDuration }}"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#clocks-differ"
      - alert: TandemNamespaceNearlyFull
        expr: (tandem_namespace_bytes - tandem_namespace_cache_bytes) / tandem_namespace_size_bytes > 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The namespace {{ $labels.name }} has {{ $value | humanizePercentage }} of its size outside its caches"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-namespace-is-full"
      - alert: TandemArchiveLimited
        expr: tandem_archive_retention_shortened + tandem_archive_limit_exceeded > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The size limit of the archive on {{ $labels.instance }} is too low for its retention period"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#backups-are-old"
      # A dead archiver exports nothing, so its last sample counts while it is a scrape target.
      - alert: TandemArchiveStalled
        expr: |
          tandem_archive_disk_full > 0
          or time() - tandem_archive_latest_seconds > 300
          or (time() - last_over_time(tandem_archive_latest_seconds[2d]) > 300 and on (job, instance) up)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The archive on {{ $labels.instance }} has a full disk, or lacks the latest writes"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#backups-are-old"
      - alert: TandemBackupOld
        expr: |
          time() - max without (instance, pod) (
            tandem_last_backup_seconds
            or ignoring (instance, pod) last_over_time(tandem_last_backup_seconds[2m])
          ) > 2 * 86400
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          runbook_url: "file:///usr/share/doc/tandem/runbook.md#backups-are-old"
