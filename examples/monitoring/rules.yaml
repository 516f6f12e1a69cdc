# Prometheus alert rules for one Isopod cluster. scripts/lint/monitoring tests them.
#
# Every server reports on the whole cluster, so each rule aggregates over the servers. A server that is cut off sees
# all others as down, and has old data. So where views can differ, `avg` lets the majority decide.
#
# Each `for` outlasts the restart of a server. The label `cause` is the cause in isopod_problems that an alert replaces.
groups:
  - name: isopod
    rules:
      - alert: IsopodNoQuorum
        expr: max(isopod_member_is_leader) == 0
        for: 5m
        labels: {severity: critical, cause: no-quorum}
        annotations:
          summary: The cluster's store has no leader.
          description: >-
            No server sees a leader, so the cluster accepts no changes. Run `sudo isopod why` on a server to see which
            servers do not answer.

      - alert: IsopodStoreAlarm
        expr: max by (member, alarm) (isopod_member_alarm) == 1
        for: 5m
        labels: {severity: critical, cause: server-unhealthy}
        annotations:
          summary: A server's store is full or damaged.
          description: >-
            Server {{ $labels.member }} has the alarm {{ $labels.alarm }}. Run `isopod status` for the remedy.

      - alert: IsopodServerDown
        expr: avg by (member) (isopod_member_up) <= 0.5
        for: 10m
        labels: {severity: warning, cause: server-down}
        annotations:
          summary: A server does not answer.
          description: >-
            Server {{ $labels.member }} does not answer. Start it, or run `sudo isopod logs` there.

      # The faults of the three rules above also make a server unhealthy.
      - alert: IsopodServerUnhealthy
        expr: |
          avg by (member) (isopod_member_healthy) <= 0.5
          unless on () max(isopod_member_is_leader) == 0
          unless on (member) isopod_member_alarm == 1
          unless on (member) avg by (member) (isopod_member_up) <= 0.5
        for: 15m
        labels: {severity: warning, cause: server-unhealthy}
        annotations:
          summary: A server answers, but is not healthy.
          description: >-
            Server {{ $labels.member }} has not finished joining, or has a problem with its store, link, version or
            flags. Run `isopod status`.

      # Certificates renew themselves earlier, so this means that the renewal fails.
      - alert: IsopodServerCertificateExpiring
        expr: max by (member) (isopod_member_certificate_expiration_timestamp_seconds) - time() < 14 * 86400
        for: 15m
        labels: {severity: warning, cause: server-certificate-expiring}
        annotations:
          summary: A server's certificate expires within 14 days.
          description: >-
            The certificate of server {{ $labels.member }} was not renewed. Run `sudo isopod certificates check` there.

      - alert: IsopodSnapshotFailed
        expr: max by (member) (isopod_member_snapshot_failed) == 1
        for: 15m
        labels: {severity: warning, cause: snapshot}
        annotations:
          summary: A server's latest snapshot was not saved or not uploaded.
          description: >-
            The latest snapshot of server {{ $labels.member }} has failed. Run `isopod status --verbose` for the error,
            and `sudo isopod snapshot create` on that server to try again.

      # A restart can interrupt a backup. Isopod tries again within an hour, so this waits for that attempt.
      - alert: IsopodBackupFailed
        expr: avg(isopod_backup_failed) >= 0.5
        for: 2h
        labels: {severity: warning, cause: backup}
        annotations:
          summary: The latest backup has failed, is partial or is not consistent.
          description: Run `isopod why` for the reason, and `sudo isopod backup create` to try again.

      # A cluster that was switched off needs time to make up the missed backup.
      - alert: IsopodBackupOverdue
        expr: avg(isopod_backup_overdue) >= 0.5
        for: 1h
        labels: {severity: critical, cause: backup}
        annotations:
          summary: A complete backup is more than 12 hours late.
          description: Run `isopod why` for the reason, and `sudo isopod backup create` to back up now.

      # The minimum of five errors keeps a single failed request to a quiet site from raising the alert.
      - alert: IsopodIngressErrors
        expr: |
          sum by (kind, namespace, name) (rate(isopod_ingress_requests_total{kind!="", status="5xx"}[5m]))
            / sum by (kind, namespace, name) (rate(isopod_ingress_requests_total[5m])) > 0.05
          and sum by (kind, namespace, name) (increase(isopod_ingress_requests_total{status="5xx"}[5m])) >= 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of a site's requests fail.
          description: >-
            {{ $labels.kind }} {{ $labels.namespace }}/{{ $labels.name }} answers {{ $value | humanizePercentage }} of
            its requests with a 5xx status. Run `isopod why` with the site's URL.

      # Covers every cause for which no rule above is pending or firing. It comes last, because it reads their results.
      # It ignores a server that sees no leader, because that server cannot check the cluster.
      - alert: IsopodProblem
        expr: |
          max by (cause) (isopod_problems unless on (instance) max by (instance) (isopod_member_is_leader) == 0) > 0
          unless on (cause) ALERTS{alertname=~"Isopod.+", alertname!="IsopodProblem"}
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Isopod has found a problem.
          description: >-
            Problems with the cause {{ $labels.cause }}: {{ $value }}. Run `isopod why` to see them and their remedies.
