# Unit tests of rules.yaml, for `promtool test rules`. The servers a, b and c each report, with one sample a minute.
#
# Each case compares all alerts that fire, so it also fails if one fault raises a second alert.
rule_files: [rules.yaml]
tests:
  - name: a healthy cluster
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_is_leader{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_is_leader{instance="c", member="c"}', values: 0x180}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 1x180}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 1x180}
      - {series: 'isopod_member_up{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_member_alarm{instance="a", member="c", alarm="NOSPACE"}', values: 0x180}
      - {series: 'isopod_member_alarm{instance="b", member="c", alarm="NOSPACE"}', values: 0x180}
      - {series: 'isopod_member_alarm{instance="c", member="c", alarm="NOSPACE"}', values: 0x180}
      - {series: 'isopod_member_snapshot_failed{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_snapshot_failed{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_snapshot_failed{instance="c", member="c"}', values: 0x180}
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="a", member="c"}', values: 31536000x180}
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="b", member="c"}', values: 31536000x180}
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="c", member="c"}', values: 31536000x180}
      - {series: 'isopod_backup_failed{instance="a"}', values: 0x180}
      - {series: 'isopod_backup_failed{instance="b"}', values: 0x180}
      - {series: 'isopod_backup_failed{instance="c"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="a"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="b"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="c"}', values: 0x180}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x180}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x180}
      - {series: 'isopod_ingress_requests_total{instance="c", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x180}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+1x180}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+1x180}
      - {series: 'isopod_ingress_requests_total{instance="c", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+1x180}
    promql_expr_test:
      - {eval_time: 3h, expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', exp_samples: []}

  - name: a single server without backups or the Ingress
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="a", member="a"}', values: 1x180}
    promql_expr_test:
      - {eval_time: 3h, expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', exp_samples: []}

  - name: the leader restarts for five minutes during a backup
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="c"}', values: 1x9 0x170}
      - {series: 'isopod_member_is_leader{instance="b", member="c"}', values: 1x9 0x170}
      - {series: 'isopod_member_is_leader{instance="c", member="c"}', values: 1x9 stale _x4 0x165}
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 0x10 1x170}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 0x10 1x170}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 1x9 0x4 1x170}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 1x9 0x4 1x170}
      - {series: 'isopod_member_up{instance="c", member="c"}', values: 1x9 stale _x4 1x165}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 1x9 0x5 1x170}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 1x9 0x5 1x170}
      - {series: 'isopod_member_healthy{instance="c", member="c"}', values: 1x9 stale _x4 0 1x165}
      - {series: 'isopod_problems{instance="a", cause="node-down"}', values: _x10 1x9 stale}
      - {series: 'isopod_problems{instance="b", cause="node-down"}', values: _x10 1x9 stale}
      - {series: 'isopod_problems{instance="a", cause="server-down"}', values: _x10 1x9 stale}
      - {series: 'isopod_problems{instance="b", cause="server-down"}', values: _x10 1x9 stale}
      - {series: 'isopod_problems{instance="c", cause="unchecked"}', values: _x15 1 stale}
      - {series: 'isopod_backup_failed{instance="a"}', values: 0x9 1x75 0x170}
      - {series: 'isopod_backup_failed{instance="b"}', values: 0x9 1x75 0x170}
      - {series: 'isopod_backup_failed{instance="c"}', values: 0x9 1x75 0x170}
      - {series: 'isopod_problems{instance="a", cause="backup"}', values: _x10 1x78 stale}
      - {series: 'isopod_problems{instance="b", cause="backup"}', values: _x10 1x78 stale}
      - {series: 'isopod_problems{instance="c", cause="backup"}', values: _x10 1x78 stale}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x60}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x60}
      - {series: 'isopod_ingress_requests_total{instance="c", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+100x9 stale _x4 0+100x45}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0x9 50+50x4 250x45}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0x9 50+50x4 250x45}
    promql_expr_test:
      - {eval_time: 3h, expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', exp_samples: []}

  - name: a server is down
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_problems{instance="a", cause="server-down"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="server-down"}', values: 1x180}
    promql_expr_test:
      - {eval_time: 9m, expr: 'count_over_time(ALERTS{alertstate="firing"}[9m])', exp_samples: []}
      - eval_time: 30m
        expr: &firing count without (alertstate) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="IsopodServerDown", severity="warning", cause="server-down", member="c"}', value: 1}

  - name: a server is cut off, and reports the opposite of the others
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 0x180}
      - {series: 'isopod_member_up{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="c", member="a"}', values: 0x180}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_up{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="c", member="a"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="c", member="c"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="a"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="b"}', values: 0x180}
      - {series: 'isopod_backup_overdue{instance="c"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="no-quorum"}', values: 1x180}
    promql_expr_test:
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodServerDown", severity="warning", cause="server-down", member="c"}', value: 1}

  - name: only the link between two servers is broken, so no majority sees a server as down
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 1x180}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_up{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="server-down"}', values: 1x180}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodProblem", severity="warning", cause="server-down"}', value: 1}

  - name: no server sees a leader
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 0x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 0x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="a", member="a"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="b", member="a"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="c", member="a"}', values: 0x180}
      - {series: 'isopod_problems{instance="a", cause="store-unavailable"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="store-unavailable"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="store-unavailable"}', values: 1x180}
    promql_expr_test:
      - {eval_time: 4m, expr: 'count_over_time(ALERTS{alertstate="firing"}[4m])', exp_samples: []}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodNoQuorum", severity="critical", cause="no-quorum"}', value: 1}

  - name: a store is full
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 1x180}
      - {series: 'isopod_member_alarm{instance="a", member="c", alarm="NOSPACE"}', values: 1x180}
      - {series: 'isopod_member_alarm{instance="b", member="c", alarm="NOSPACE"}', values: 1x180}
      - {series: 'isopod_member_alarm{instance="c", member="c", alarm="NOSPACE"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="c", member="c"}', values: 0x180}
      - {series: 'isopod_problems{instance="a", cause="server-unhealthy"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="server-unhealthy"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="server-unhealthy"}', values: 1x180}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodStoreAlarm", severity="critical", cause="server-unhealthy", member="c", alarm="NOSPACE"}', value: 1}

  - name: a server answers, but is unhealthy
    interval: 1m
    input_series:
      - {series: 'isopod_member_is_leader{instance="a", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="b", member="a"}', values: 1x180}
      - {series: 'isopod_member_is_leader{instance="c", member="a"}', values: 1x180}
      - {series: 'isopod_member_up{instance="a", member="c"}', values: 1x180}
      - {series: 'isopod_member_up{instance="b", member="c"}', values: 1x180}
      - {series: 'isopod_member_up{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_member_healthy{instance="a", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="b", member="c"}', values: 0x180}
      - {series: 'isopod_member_healthy{instance="c", member="c"}', values: 0x180}
      - {series: 'isopod_problems{instance="a", cause="server-unhealthy"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="server-unhealthy"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="server-unhealthy"}', values: 1x180}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodServerUnhealthy", severity="warning", cause="server-unhealthy", member="c"}', value: 1}

  - name: a certificate has 14 days left after one hour
    interval: 1m
    input_series:
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="a", member="c"}', values: 1213200x180}
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="b", member="c"}', values: 1213200x180}
      - {series: 'isopod_member_certificate_expiration_timestamp_seconds{instance="c", member="c"}', values: 1213200x180}
    promql_expr_test:
      - {eval_time: 1h, expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', exp_samples: []}
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodServerCertificateExpiring", severity="warning", cause="server-certificate-expiring", member="c"}', value: 1}

  - name: a snapshot has failed
    interval: 1m
    input_series:
      - {series: 'isopod_member_snapshot_failed{instance="a", member="c"}', values: 1x180}
      - {series: 'isopod_member_snapshot_failed{instance="b", member="c"}', values: 1x180}
      - {series: 'isopod_member_snapshot_failed{instance="c", member="c"}', values: 1x180}
      - {series: 'isopod_problems{instance="a", cause="snapshot"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="snapshot"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="snapshot"}', values: 1x180}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodSnapshotFailed", severity="warning", cause="snapshot", member="c"}', value: 1}

  - name: a backup and its retry have failed
    interval: 1m
    input_series:
      - {series: 'isopod_backup_failed{instance="a"}', values: 1x180}
      - {series: 'isopod_backup_failed{instance="b"}', values: 1x180}
      - {series: 'isopod_backup_failed{instance="c"}', values: 1x180}
      - {series: 'isopod_problems{instance="a", cause="backup"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="backup"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="backup"}', values: 1x180}
    promql_expr_test:
      - {eval_time: 119m, expr: 'count_over_time(ALERTS{alertstate="firing"}[119m])', exp_samples: []}
      - eval_time: 2h
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodBackupFailed", severity="warning", cause="backup"}', value: 1}

  - name: a backup is overdue
    interval: 1m
    input_series:
      - {series: 'isopod_backup_overdue{instance="a"}', values: 1x180}
      - {series: 'isopod_backup_overdue{instance="b"}', values: 1x180}
      - {series: 'isopod_backup_overdue{instance="c"}', values: 1x180}
      - {series: 'isopod_problems{instance="a", cause="backup"}', values: 1x180}
      - {series: 'isopod_problems{instance="b", cause="backup"}', values: 1x180}
      - {series: 'isopod_problems{instance="c", cause="backup"}', values: 1x180}
    promql_expr_test:
      - {eval_time: 59m, expr: 'count_over_time(ALERTS{alertstate="firing"}[59m])', exp_samples: []}
      - eval_time: 1h
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodBackupOverdue", severity="critical", cause="backup"}', value: 1}

  - name: a busy site fails, and neither a quiet site nor unmatched requests count
    interval: 1m
    input_series:
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+90x60}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+90x60}
      - {series: 'isopod_ingress_requests_total{instance="c", kind="Ingress", namespace="shop", name="web", status="2xx"}', values: 0+90x60}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+10x60}
      - {series: 'isopod_ingress_requests_total{instance="b", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+10x60}
      - {series: 'isopod_ingress_requests_total{instance="c", kind="Ingress", namespace="shop", name="web", status="5xx"}', values: 0+10x60}
      - {series: 'isopod_ingress_requests_total{instance="a", kind="Ingress", namespace="shop", name="quiet", status="5xx"}', values: 0+0.5x60}
      - {series: 'isopod_ingress_requests_total{instance="a", status="5xx"}', values: 0+100x60}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodIngressErrors", severity="warning", kind="Ingress", namespace="shop", name="web"}', value: 1}
    alert_rule_test:
      - eval_time: 30m
        alertname: IsopodIngressErrors
        exp_alerts:
          - exp_labels: {severity: warning, kind: Ingress, namespace: shop, name: web}
            exp_annotations:
              summary: More than 5% of a site's requests fail.
              description: >-
                Ingress shop/web answers 10% of its requests with a 5xx status. Run `isopod why` with the site's URL.

  - name: problems with an external etcd, which has no metrics of members
    interval: 1m
    input_series:
      - {series: 'isopod_problems{instance="a", cause="disk-full"}', values: 2x60}
      - {series: 'isopod_problems{instance="b", cause="disk-full"}', values: 2x60}
      - {series: 'isopod_problems{instance="c", cause="disk-full"}', values: 2x60}
    promql_expr_test:
      - {eval_time: 14m, expr: 'count_over_time(ALERTS{alertstate="firing"}[14m])', exp_samples: []}
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="IsopodProblem", severity="warning", cause="disk-full"}', value: 1}
    alert_rule_test:
      - eval_time: 30m
        alertname: IsopodProblem
        exp_alerts:
          - exp_labels: {severity: warning, cause: disk-full}
            exp_annotations:
              summary: Isopod has found a problem.
              description: >-
                Problems with the cause disk-full: 2. Run `isopod why` to see them and their remedies.
