groups:
  - name: lograft
    rules:
      - alert: LograftNodeDown
        expr: up{job="lograft"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Start it. If its disk is lost: lograft member replace NAME"
      - alert: LograftNoLeader
        expr: max by (job) (lograft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader: it serves nothing"
          description: "A majority of the voters must run and reach each other."
      - alert: LograftDiskFull
        expr: lograft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Make room on it. Writes go on by themselves."
      - alert: LograftDiskLostData
        expr: lograft_member_data_loss_total > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.member }} has lost data that it had confirmed"
          description: "Give the node another disk: lograft member replace {{ $labels.member }}"
      - alert: LograftSlowFlushes
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(lograft_stage_seconds_bucket{stage="flush"}[5m]))) > 0.1
        for: 10m
        annotations:
          summary: "Flushes on {{ $labels.instance }} take over 100 ms"
          description: "Every write waits for them. See: lograft doctor --data-dir DIR"
      - alert: LograftManyLeaders
        expr: increase(lograft_leader_changes_total[15m]) > 5
        annotations:
          summary: "The leader changes often"
          description: "Is a disk or the network slow? A longer --election-timeout bears more."
      - alert: LograftMemberLags
        expr: lograft_member_lag_entries > 10000
        for: 10m
        annotations:
          summary: "{{ $labels.member }} lags by {{ $value }} entries"
      - alert: LograftCertificateExpires
        expr: (lograft_clients_certificate_expires_seconds > 0) - time() < 14 * 86400 or (lograft_peers_certificate_expires_seconds > 0) - time() < 14 * 86400
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace its file: the node reads it by itself."
      - alert: LograftCaExpires
        expr: (lograft_clients_ca_expires_seconds > 0) - time() < 30 * 86400 or (lograft_peers_ca_expires_seconds > 0) - time() < 30 * 86400
        annotations:
          summary: "A CA of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Rotate the CA: see 'A certificate has expired' in OPERATIONS.md."
      - alert: LograftAuditLogFails
        expr: increase(lograft_audit_failures_total[15m]) > 0
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          description: "Lines are missing, or changes are refused (--audit-log-required). Is its disk full?"
