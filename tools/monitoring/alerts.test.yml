# Unit tests for situations that tools/interop alerts does not create on its real cluster.
# Run with: promtool test rules alerts.test.yml
rule_files: [alerts.yml]
tests:
  - name: only clusters without an active metaserver alert
    interval: 1m
    input_series:
      # Healthy, with the servers in a job of their own.
      - { series: 'tandem_key_sets{job="mail", instance="a", state="available"}', values: 64x20 }
      - { series: 'tandem_metaserver_connected{job="mail-servers", instance="b"}', values: 1x20 }
      # The metaserver dies.
      - { series: 'tandem_key_sets{job="shop", instance="c", state="available"}', values: 64 stale }
      - { series: 'up{job="shop", instance="c"}', values: 1 0x19 }
      # A standby takes over.
      - { series: 'tandem_key_sets{job="ha", instance="d", state="available"}', values: 64 stale }
      - { series: 'up{job="ha", instance="d"}', values: 1 0x19 }
      - { series: 'tandem_key_sets{job="ha", instance="e", state="available"}', values: _ 64x19 }
      # Two clusters share a job, and one metaserver has vanished from service discovery.
      - { series: 'tandem_key_sets{job="pods", cluster="x", state="available"}', values: 64x20 }
      - { series: 'tandem_metaserver_connected{job="pods", cluster="y"}', values: 0x20 }
      # This cluster was removed from the scrape configuration.
      - { series: 'tandem_key_sets{job="old", instance="f", state="available"}', values: 64 stale }
    alert_rule_test:
      - alertname: TandemMetaserverDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { job: shop, severity: critical }
            exp_annotations: &down
              summary: "No metaserver is active: automatic failover is unavailable"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#no-metaserver-is-active"
          - exp_labels: { job: pods, cluster: "y", severity: critical }
            exp_annotations: *down
  - name: no metaserver was ever scraped
    interval: 1m
    alert_rule_test:
      - alertname: TandemMetaserverDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: *down
  - name: lost writes alert until the loss is accepted
    interval: 1m
    input_series:
      - { series: tandem_key_sets_with_lost_writes, values: 0 2 0 }
    alert_rule_test:
      - alertname: TandemWritesLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: 2 key sets have lost acknowledged writes
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#key-sets-are-lost"
      - { alertname: TandemWritesLost, eval_time: 2m, exp_alerts: [] }
  - name: damage alerts until it is discarded, and a repair for a day
    interval: 1m
    input_series:
      - { series: tandem_key_sets_damaged, values: 0 2 0 }
      - { series: 'tandem_repairs_total{server="1", of="file"}', values: 0 1x1500 }
      - { series: 'tandem_repairs_total{server="1", of="range"}', values: 0 3x1500 }
      - { series: 'tandem_repairs_total{server="2", of="file"}', values: 5x1500 }
      - { series: 'tandem_scrub_overdue{server="2"}', values: 1x70 0x10 }
    alert_rule_test:
      - alertname: TandemKeysDamaged
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: 2 key sets have keys that are damaged on every replica
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#keys-are-damaged-on-every-replica"
      - { alertname: TandemKeysDamaged, eval_time: 2m, exp_alerts: [] }
      - alertname: TandemDamageFound
        eval_time: 23h
        exp_alerts:
          - exp_labels: { server: "1", severity: warning }
            exp_annotations:
              summary: "Server 1 has found damaged data: check its disk and memory"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-scrub-finds-damage"
      - { alertname: TandemDamageFound, eval_time: 25h, exp_alerts: [] }
      - alertname: TandemScrubOverdue
        eval_time: 65m
        exp_alerts:
          - exp_labels: { server: "2", severity: warning }
            exp_annotations:
              summary: The scrub of server 2 is overdue
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-scrub-finds-damage"
      - { alertname: TandemScrubOverdue, eval_time: 75m, exp_alerts: [] }
  - name: a repair that only the next active metaserver reports alerts
    interval: 1m
    input_series:
      - { series: 'tandem_repairs_total{instance="a", server="1", of="file"}', values: 0x5 stale }
      - { series: 'tandem_repairs_total{instance="b", server="1", of="file"}', values: _x9 1x10 }
    alert_rule_test:
      - alertname: TandemDamageFound
        eval_time: 15m
        exp_alerts:
          - exp_labels: { server: "1", severity: warning }
            exp_annotations:
              summary: "Server 1 has found damaged data: check its disk and memory"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-scrub-finds-damage"
  - name: a clock that stays fast or slow alerts
    interval: 1m
    input_series:
      - { series: 'tandem_clock_skew_seconds{process="metaserver"}', values: 4x20 }
      - { series: 'tandem_clock_skew_seconds{process="server-1"}', values: 600x10 0x10 }
      - { series: 'tandem_clock_skew_seconds{process="server-2"}', values: -6x10 0x10 }
    alert_rule_test:
      - { alertname: TandemClockSkew, eval_time: 4m, exp_alerts: [] }
      - alertname: TandemClockSkew
        eval_time: 6m
        exp_alerts:
          - exp_labels: { process: server-1, severity: warning }
            exp_annotations:
              summary: "The clock of server-1 differs from the cluster's by 10m 0s"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#clocks-differ"
          - exp_labels: { process: server-2, severity: warning }
            exp_annotations:
              summary: "The clock of server-2 differs from the cluster's by 6s"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#clocks-differ"
      - { alertname: TandemClockSkew, eval_time: 12m, exp_alerts: [] }
  - name: the alerts about the deployment resolve
    interval: 1m
    input_series:
      - { series: 'tandem_tolerated_failures{domain="host"}', values: 0x20 1x60 }
      - { series: 'tandem_tolerated_failures{domain="zone"}', values: 0x80 }
      - { series: 'tandem_risk{risk="no-backup"}', values: 1x70 0x10 }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing", severity="warning"})
        eval_time: 15m
        exp_samples: [{ labels: "{}", value: 1 }]
      - expr: count(ALERTS{alertstate="firing", severity="warning"})
        eval_time: 65m
        exp_samples: [{ labels: "{}", value: 1 }]
      - expr: ALERTS{severity="warning"}
        eval_time: 75m
        exp_samples: []
  - name: the reports of sidecars fire and resolve
    interval: 1m
    input_series:
      - { series: 'tandem_server_cut_off_sidecars{server="3"}', values: 2x5 0x5 }
      - { series: 'tandem_sidecar_certificate_ends_seconds{identity="client/app"}', values: 86580x5 9000000x5 }
    alert_rule_test:
      - alertname: TandemServerUnreachable
        eval_time: 3m
        exp_alerts:
          - exp_labels: { server: "3", severity: warning }
            exp_annotations:
              summary: "Server 3 is up, but 2 sidecars cannot reach it"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-server-is-unreachable"
      - alertname: TandemSidecarCertificateEnds
        eval_time: 3m
        exp_alerts:
          - exp_labels: { identity: client/app, severity: warning }
            exp_annotations:
              summary: "A sidecar's certificate for client/app expires in 1d 0h 0m 0s"
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-certificate-expires"
      - { alertname: TandemServerUnreachable, eval_time: 8m, exp_alerts: [] }
      - { alertname: TandemSidecarCertificateEnds, eval_time: 8m, exp_alerts: [] }
  - name: the archiver's alerts fire and resolve
    interval: 1m
    input_series:
      - { series: 'tandem_archive_retention_shortened{instance="short"}', values: 1x9 0x5 }
      - { series: 'tandem_archive_limit_exceeded{instance="short"}', values: 0x15 }
      - { series: 'tandem_archive_disk_full{instance="short"}', values: 0x15 }
      - { series: 'tandem_archive_latest_seconds{instance="short"}', values: 0+60x15 }
      - { series: 'tandem_archive_retention_shortened{instance="over"}', values: 0x15 }
      - { series: 'tandem_archive_limit_exceeded{instance="over"}', values: 1x9 0x5 }
      - { series: 'tandem_archive_disk_full{instance="full"}', values: 1x9 0x5 }
      - { series: 'tandem_archive_latest_seconds{instance="stuck"}', values: 0x9 600+60x5 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertname=~"TandemArchive.*", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="TandemArchiveLimited", instance="short"}', value: 1 }
          - { labels: '{alertname="TandemArchiveLimited", instance="over"}', value: 1 }
          - { labels: '{alertname="TandemArchiveStalled", instance="full"}', value: 1 }
          - { labels: '{alertname="TandemArchiveStalled", instance="stuck"}', value: 1 }
      - expr: ALERTS{alertname=~"TandemArchive.*"}
        eval_time: 12m
        exp_samples: []
  - name: a dead archiver alerts until it is no scrape target
    interval: 1m
    input_series:
      - { series: 'tandem_archive_latest_seconds{job="t", instance="dead"}', values: 0 60 stale }
      - { series: 'up{job="t", instance="dead"}', values: 1 1 0x10 stale }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TandemArchiveStalled", alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{instance="dead"}', value: 1 }]
      - { expr: 'ALERTS{alertname="TandemArchiveStalled"}', eval_time: 14m, exp_samples: [] }
  - name: an alert keeps firing through a failover, and resolves with the new metaserver's value
    interval: 1m
    input_series:
      - { series: 'tandem_key_sets_missing_copies{team="db", instance="a"}', values: 3x12 stale }
      - { series: 'tandem_key_sets_missing_copies{team="db", instance="b"}', values: _x14 3 0 }
    alert_rule_test:
      - alertname: TandemCopiesMissing
        eval_time: 13m
        exp_alerts: &copies
          - exp_labels: { team: db, severity: warning }
            exp_annotations:
              summary: 3 key sets have fewer replicas than configured
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-server-is-down"
      - { alertname: TandemCopiesMissing, eval_time: 14m, exp_alerts: *copies }
      - { alertname: TandemCopiesMissing, eval_time: 15m, exp_alerts: [] }
  - name: a certificate's alert names its owner
    interval: 1m
    input_series:
      - { series: 'tandem_certificate_ends_seconds{instance="a", process="server-3"}', values: 240x5 }
      - { series: 'tandem_certificate_ends_seconds{instance="b"}', values: 60x5 }
    alert_rule_test:
      - alertname: TandemCertificateEnds
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: a, process: server-3, severity: warning }
            exp_annotations:
              summary: A certificate of server-3 expires in 1m 0s
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-certificate-expires"
          - exp_labels: { instance: b, severity: warning }
            exp_annotations:
              summary: A certificate of b has expired
              runbook_url: "file:///usr/share/doc/tandem/runbook.md#a-certificate-expires"
