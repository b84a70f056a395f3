# promtool test rules alerts.test.yml
#
# The tests look at the ALERTS series, so that they do not repeat the annotations.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: RestanteClusterDown fires only when no server answers
    interval: 1m
    input_series:
      - { series: 'up{job="restante", instance="a"}', values: 0+0x20 }
      - { series: 'up{job="restante", instance="b"}', values: 1+0x9 0+0x10 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClusterDown", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClusterDown", alertstate="firing"})
        eval_time: 11m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClusterDown", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }

  - name: RestanteClusterDown fires also when there are no targets
    interval: 1m
    input_series:
      - { series: 'up{job="other", instance="a"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClusterDown", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{severity="critical"}', value: 1 }

  - name: RestanteNoLeader fires not for an election, or one server that is cut off
    interval: 1m
    input_series:
      - { series: 'restante_has_leader{job="restante", instance="a"}', values: 0+0x60 }
      - { series: 'restante_has_leader{job="restante", instance="b"}', values: 1 1 0 1 1 0+0x10 }
      - { series: 'restante_has_leader{job="restante-other", instance="a"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteNoLeader", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteNoLeader", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }

  - name: RestanteQuorumAtRisk fires for 2 of 3 and 3 of 5, but not for 4 of 5 or 1 of 1
    interval: 1m
    input_series:
      - { series: 'restante_voters{job="restante", instance="a"}', values: 3+0x60 }
      - { series: 'restante_voters_reachable{job="restante", instance="a"}', values: 3+0x14 2+0x45 }
      - { series: 'restante_voters{job="restante-5", instance="a"}', values: 5+0x60 }
      - { series: 'restante_voters_reachable{job="restante-5", instance="a"}', values: 4+0x29 3+0x30 }
      - { series: 'restante_voters{job="restante-1", instance="a"}', values: 1+0x60 }
      - { series: 'restante_voters_reachable{job="restante-1", instance="a"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteQuorumAtRisk", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteQuorumAtRisk", alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteQuorumAtRisk", alertstate="firing"})
        eval_time: 41m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }
          - { labels: '{job="restante-5", severity="critical"}', value: 1 }

  - name: RestanteServerDown fires by the leader's view, and not for a restart
    interval: 1m
    input_series:
      - { series: 'restante_role{job="restante", instance="a", role="leader"}', values: 1+0x60 }
      - { series: 'restante_role{job="restante", instance="c", role="leader"}', values: 0+0x60 }
      - { series: 'restante_server_reachable{job="restante", instance="a", server="b"}', values: 1 0 0 1 1 0+0x20 }
      - { series: 'restante_server_reachable{job="restante", instance="c", server="a"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerDown", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerDown", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - { labels: '{job="restante", server="b", severity="warning"}', value: 1 }

  - name: RestanteScrapeFailing fires not while the server is really down
    interval: 1m
    input_series:
      - { series: 'up{job="restante", instance="b"}', values: 0+0x60 }
      - { series: 'restante_has_leader{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_server_reachable{job="restante", instance="a", server="b"}', values: 0+0x14 1+0x30 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteScrapeFailing", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteScrapeFailing", alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - { labels: '{job="restante", instance="b", severity="warning"}', value: 1 }

  - name: RestanteServerNotServing fires unless it is drained
    interval: 1m
    input_series:
      - { series: 'restante_has_leader{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_serving{job="restante", instance="b"}', values: 0+0x60 }
      - { series: 'restante_serving{job="restante", instance="c"}', values: 0+0x60 }
      - { series: 'restante_drained{job="restante", instance="b"}', values: 0+0x60 }
      - { series: 'restante_drained{job="restante", instance="c"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerNotServing", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerNotServing", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{job="restante", instance="b", severity="warning"}', value: 1 }

  - name: RestanteServerLeftDrained fires after two hours
    interval: 1m
    input_series:
      - { series: 'restante_drained{job="restante", instance="a"}', values: 1+0x130 }
      - { series: 'restante_drained{job="restante", instance="b"}', values: 0+0x130 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerLeftDrained", alertstate="firing"})
        eval_time: 1h
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteServerLeftDrained", alertstate="firing"})
        eval_time: 125m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="info"}', value: 1 }

  - name: RestanteFrequentElections fires not for a rolling restart of five servers
    interval: 1m
    input_series:
      - { series: 'restante_elections_total{job="restante", instance="a"}', values: 0+1x5 5+0x24 5+1x20 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteFrequentElections", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteFrequentElections", alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{job="restante", severity="warning"}', value: 1 }

  - name: RestanteReplicationLag fires only for a reachable server
    interval: 1m
    input_series:
      - { series: 'restante_replication_lag_entries{job="restante", instance="a", server="b"}', values: 0+200x40 }
      - { series: 'restante_replication_lag_entries{job="restante", instance="a", server="c"}', values: 9000+0x60 }
      - { series: 'restante_server_reachable{job="restante", instance="a", server="b"}', values: 1+0x60 }
      - { series: 'restante_server_reachable{job="restante", instance="a", server="c"}', values: 0+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteReplicationLag", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteReplicationLag", alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - { labels: '{job="restante", server="b", severity="warning"}', value: 1 }

  - name: RestanteClockSkew fires in either direction
    interval: 1m
    input_series:
      - { series: 'restante_clock_skew_seconds{job="restante", instance="a", server="a"}', values: 0.2+0x60 }
      - { series: 'restante_clock_skew_seconds{job="restante", instance="a", server="b"}', values: -3+0x60 }
      - { series: 'restante_clock_skew_seconds{job="restante", instance="a", server="c"}', values: 3+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClockSkew", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteClockSkew", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - { labels: '{job="restante", server="b", severity="warning"}', value: 1 }
          - { labels: '{job="restante", server="c", severity="warning"}', value: 1 }

  - name: RestanteCertificateExpiring fires until it is renewed
    interval: 1m
    input_series:
      - { series: 'restante_tls_certificate_expiry_timestamp_seconds{job="restante", instance="a", role="server"}', values: 864000+0x19 31536000+0x20 }
      - { series: 'restante_tls_certificate_expiry_timestamp_seconds{job="restante", instance="a", role="peer_ca"}', values: 2592000+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCertificateExpiring", alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - { labels: '{job="restante", instance="a", role="server", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCertificateExpiring", alertstate="firing"})
        eval_time: 21m
        exp_samples: []

  - name: A short-lived certificate raises RestanteCertificateExpiring only when it is overdue, and then RestanteCertificateExpired
    interval: 1m
    input_series:
      - { series: 'restante_tls_certificate_expiry_timestamp_seconds{job="restante", instance="a", role="server"}', values: 3600+0x70 }
      - { series: 'restante_tls_certificate_expiring{job="restante", instance="a", role="server"}', values: 0+0x44 1+0x25 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname=~"RestanteCertificate.*", alertstate="firing"})
        eval_time: 40m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCertificateExpiring", alertstate="firing"})
        eval_time: 57m
        exp_samples:
          - { labels: '{job="restante", instance="a", role="server", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCertificateExpired", alertstate="firing"})
        eval_time: 57m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCertificateExpired", alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - { labels: '{job="restante", instance="a", role="server", severity="critical"}', value: 1 }

  - name: RestanteHistoryForked fires at once
    interval: 1m
    input_series:
      - { series: 'restante_history_forked{job="restante", instance="a"}', values: 0+0x4 1+0x5 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteHistoryForked", alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteHistoryForked", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{instance="a", job="restante", severity="critical"}', value: 1 }

  - name: RestanteStateDiverged and RestanteStateDisputed fire at once
    interval: 1m
    input_series:
      - { series: 'restante_state_diverged{job="restante", instance="a"}', values: 0+0x10 }
      - { series: 'restante_state_diverged{job="restante", instance="b"}', values: 0+0x4 1+0x5 }
      - { series: 'restante_state_disputed{job="restante", instance="a"}', values: 1+0x4 0+0x5 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteStateDisputed", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteStateDisputed", alertstate="firing"})
        eval_time: 7m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteStateDiverged", alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteStateDiverged", alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - { labels: '{instance="b", job="restante", severity="critical"}', value: 1 }

  - name: RestanteUpgradeUnfinished fires for mixed versions or a level that is held back
    interval: 3m
    input_series:
      - { series: 'restante_server_info{job="restante", instance="a", version="1"}', values: 1+0x130 }
      - { series: 'restante_server_info{job="restante", instance="b", version="2"}', values: 1+0x130 }
      - { series: 'restante_supported_feature_level{job="restante-held", instance="a"}', values: 2+0x130 }
      - { series: 'restante_feature_level{job="restante-held", instance="a"}', values: 1+0x130 }
      - { series: 'restante_supported_feature_level{job="restante-done", instance="a"}', values: 2+0x130 }
      - { series: 'restante_feature_level{job="restante-done", instance="a"}', values: 2+0x130 }
      - { series: 'restante_server_info{job="restante-done", instance="a", version="2"}', values: 1+0x130 }
      - { series: 'restante_server_info{job="restante-done", instance="b", version="2"}', values: 1+0x130 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteUpgradeUnfinished", alertstate="firing"})
        eval_time: 5h
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteUpgradeUnfinished", alertstate="firing"})
        eval_time: 365m
        exp_samples:
          - { labels: '{job="restante", severity="info"}', value: 1 }
          - { labels: '{job="restante-held", severity="info"}', value: 1 }

  - name: RestanteDiskFilling fires only if it is full within six hours
    interval: 1m
    input_series:
      - { series: 'restante_disk_free_bytes{job="restante", instance="a"}', values: 3000000-10000x90 }
      - { series: 'restante_disk_free_bytes{job="restante", instance="b"}', values: 9000000-10000x90 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskFilling", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskFilling", alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="warning"}', value: 1 }

  - name: RestanteDiskLow fires until the disk is full
    interval: 1m
    input_series:
      - { series: 'restante_disk_low{job="restante", instance="a"}', values: 1+0x20 }
      - { series: 'restante_disk_condition{job="restante", instance="a", condition="full"}', values: 0+0x9 1+0x10 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskLow", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskLow", alertstate="firing"})
        eval_time: 11m
        exp_samples: []

  - name: RestanteDiskFull fires until space is freed
    interval: 1m
    input_series:
      - { series: 'restante_disk_condition{job="restante", instance="a", condition="full"}', values: 0 1 1 1 1 0 0 }
      - { series: 'restante_disk_condition{job="restante", instance="b", condition="healthy"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskFull", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{job="restante", instance="a", condition="full", severity="critical"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskFull", alertstate="firing"})
        eval_time: 6m
        exp_samples: []

  - name: RestanteDiskStalled fires for a while after one stall
    interval: 1m
    input_series:
      - { series: 'restante_disk_condition{job="restante", instance="a", condition="stalled"}', values: 0 0 1 0+0x20 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskStalled", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskStalled", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{job="restante", instance="a", condition="stalled", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskStalled", alertstate="firing"})
        eval_time: 14m
        exp_samples: []

  - name: RestanteDiskSlow fires by the 99th percentile
    interval: 1m
    input_series:
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="a", le="0.1"}', values: 0+90x30 }
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="a", le="1"}', values: 0+100x30 }
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="a", le="+Inf"}', values: 0+100x30 }
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="b", le="0.1"}', values: 0+100x30 }
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="b", le="1"}', values: 0+100x30 }
      - { series: 'restante_wal_sync_seconds_bucket{job="restante", instance="b", le="+Inf"}', values: 0+100x30 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskSlow", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskSlow", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="warning"}', value: 1 }

  - name: RestanteDiskDamaged fires not if the data is replaced at once
    interval: 1m
    input_series:
      - { series: 'restante_disk_condition{job="restante", instance="a", condition="damaged"}', values: 0 1 0 0 0 1+0x10 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskDamaged", alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDiskDamaged", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{job="restante", instance="a", condition="damaged", severity="critical"}', value: 1 }

  - name: RestanteDataQuarantined fires until the data is removed
    interval: 1m
    input_series:
      - { series: 'restante_quarantined{job="restante", instance="a"}', values: 0 1 1 0 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDataQuarantined", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDataQuarantined", alertstate="firing"})
        eval_time: 3m
        exp_samples: []

  - name: RestanteBackupBehind ignores a server that is cut off
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x20 }
      - { series: 'restante_serving{job="restante", instance="b"}', values: 0+0x20 }
      - { series: 'restante_backup_lag_seconds{job="restante", instance="a"}', values: 3+0x5 60+60x10 }
      - { series: 'restante_backup_lag_seconds{job="restante", instance="b"}', values: 60+60x20 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteBackupBehind", alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteBackupBehind", alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{job="restante", severity="warning"}', value: 1 }

  - name: RestanteBackupStopped ignores a cluster that never had a backup
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x40 }
      - { series: 'restante_serving{job="restante-test", instance="b"}', values: 1+0x40 }
      - { series: 'restante_backup_lag_seconds{job="restante", instance="a"}', values: 0+0x15 stale }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteBackupStopped", alertstate="firing"})
        eval_time: 20m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteBackupStopped", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{job="restante", severity="warning"}', value: 1 }

  - name: RestanteObjectStoreFailing fires not for a burst
    interval: 1m
    input_series:
      - { series: 'restante_object_store_failures_total{job="restante", instance="a"}', values: 0+2x30 }
      - { series: 'restante_object_store_failures_total{job="restante", instance="b"}', values: 0 0 9+0x30 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteObjectStoreFailing", alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteObjectStoreFailing", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{job="restante", instance="a", severity="warning"}', value: 1 }

  - name: RestanteObjectsMissing fires at once
    interval: 1m
    input_series:
      - { series: 'restante_objects_missing{job="restante", instance="a"}', values: 0 0 2 2 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteObjectsMissing", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteObjectsMissing", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="restante", severity="critical"}', value: 1 }

  - name: RestanteWorkProblem fires once for each lasting warning, and not by the state of a server that is cut off
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_serving{job="restante", instance="b"}', values: 1+0x60 }
      - { series: 'restante_serving{job="restante", instance="c"}', values: 0+0x60 }
      - { series: 'restante_problems{job="restante", instance="a", code="job_stuck", severity="warning", namespace="default", queue="jobs"}', values: 1+0x9 stale }
      - { series: 'restante_problems{job="restante", instance="b", code="job_stuck", severity="warning", namespace="default", queue="jobs"}', values: 1+0x9 stale }
      - { series: 'restante_problems{job="restante", instance="a", code="inbox_stalled", severity="warning", namespace="default"}', values: 1+0x9 stale }
      - { series: 'restante_problems{job="restante", instance="a", code="more_problems", severity="warning"}', values: 1+0x9 stale }
      - { series: 'restante_problems{job="restante", instance="a", code="no_consumer", severity="warning", namespace="default", queue="brief"}', values: 1 1 1 stale }
      - { series: 'restante_problems{job="restante", instance="a", code="jobs_suspected", severity="info", namespace="default", queue="jobs"}', values: 1+0x60 }
      - { series: 'restante_problems{job="restante", instance="a", code="dead_letters", severity="warning", namespace="default", queue="jobs"}', values: 1+0x60 }
      - { series: 'restante_problems{job="restante", instance="c", code="no_consumer", severity="warning", namespace="default", queue="jobs"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteWorkProblem", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteWorkProblem", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="restante", code="job_stuck", namespace="default", queue="jobs", severity="warning"}', value: 1 }
          - { labels: '{job="restante", code="inbox_stalled", namespace="default", severity="warning"}', value: 1 }
          - { labels: '{job="restante", code="more_problems", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteWorkProblem", alertstate="firing"})
        eval_time: 11m
        exp_samples: []

  - name: RestanteDeadLetters fires until they are redriven or muted
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_problems{job="restante", instance="a", code="dead_letters", severity="info", namespace="default", queue="jobs"}', values: 1+0x9 stale }
      - { series: 'restante_problems{job="restante", instance="a", code="no_consumer", severity="warning", namespace="default", queue="mail"}', values: 1+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDeadLetters", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="restante", namespace="default", queue="jobs", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteDeadLetters", alertstate="firing"})
        eval_time: 11m
        exp_samples: []

  - name: RestanteTaskFailing fires for many failures that are a large share
    interval: 1m
    input_series:
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="broken", outcome="failed"}', values: 0+0x10 20+20x30 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="broken", outcome="acked"}', values: 0+10x40 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="busy", outcome="failed"}', values: 0+20x40 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="busy", outcome="acked"}', values: 0+900x40 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="rare", outcome="failed"}', values: 0+0x10 3+0x30 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="rare", outcome="acked"}', values: 0+0x40 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="replayed", outcome="failed"}', values: 500+0x8 400 500+0x30 }
      - { series: 'restante_task_attempts_total{job="restante", instance="a", namespace="default", queue="jobs", task="replayed", outcome="acked"}', values: 0+0x40 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteTaskFailing", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteTaskFailing", alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{job="restante", namespace="default", queue="jobs", task="broken", severity="warning"}', value: 1 }

  - name: RestanteMessagesDropped fires not when a restarted server replays the counter
    interval: 1m
    input_series:
      - { series: 'restante_cluster_messages_ended_total{job="restante", instance="a", reason="dropped"}', values: 50+0x14 20 50+0x13 58+0x30 }
      - { series: 'restante_cluster_messages_ended_total{job="restante", instance="a", reason="acked"}', values: 0+100x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteMessagesDropped", alertstate="firing"})
        eval_time: 17m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteMessagesDropped", alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteMessagesDropped", alertstate="firing"})
        eval_time: 32m
        exp_samples:
          - { labels: '{job="restante", reason="dropped", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteMessagesDropped", alertstate="firing"})
        eval_time: 45m
        exp_samples: []

  - name: RestanteCursorOvertaken fires until the cursor moves on
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_cursor_missed_messages{job="restante", instance="a", namespace="default", topic="orders", cursor="billing"}', values: 0 4 9 0 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCursorOvertaken", alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{job="restante", namespace="default", topic="orders", cursor="billing", severity="warning"}', value: 1 }
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteCursorOvertaken", alertstate="firing"})
        eval_time: 3m
        exp_samples: []

  - name: RestanteQueueNearLimit fires above 80%
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_queue_fullness_ratio{job="restante", instance="a", namespace="default", queue="jobs"}', values: 0.9+0x60 }
      - { series: 'restante_queue_fullness_ratio{job="restante", instance="a", namespace="default", queue="other"}', values: 0.7+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteQueueNearLimit", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteQueueNearLimit", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{job="restante", namespace="default", queue="jobs", severity="warning"}', value: 1 }

  - name: RestanteNamespaceNearQuota fires not without a quota
    interval: 1m
    input_series:
      - { series: 'restante_serving{job="restante", instance="a"}', values: 1+0x60 }
      - { series: 'restante_namespace_stored_bytes{job="restante", instance="a", namespace="shop"}', values: 50+0x9 90+0x20 }
      - { series: 'restante_namespace_storage_quota_bytes{job="restante", instance="a", namespace="shop"}', values: 100+0x60 }
      - { series: 'restante_namespace_stored_bytes{job="restante", instance="a", namespace="default"}', values: 9000+0x60 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteNamespaceNearQuota", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteNamespaceNearQuota", alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{job="restante", namespace="shop", severity="warning"}', value: 1 }

  - name: RestanteLimitReached fires not for backpressure or a single burst
    interval: 1m
    input_series:
      - { series: 'restante_limit_hits_total{job="restante", instance="a", limit="inbox"}', values: 0+5x30 }
      - { series: 'restante_limit_hits_total{job="restante", instance="a", limit="pending_bytes"}', values: 0+500x30 }
      - { series: 'restante_limit_hits_total{job="restante", instance="a", limit="connections"}', values: 0 0 40+0x30 }
    promql_expr_test:
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteLimitReached", alertstate="firing"})
        eval_time: 8m
        exp_samples: []
      - expr: count without (alertname, alertstate) (ALERTS{alertname="RestanteLimitReached", alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{job="restante", limit="inbox", severity="warning"}', value: 1 }
