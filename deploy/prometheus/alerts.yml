groups:
  - name: lograft
    rules:
      - alert: LograftNodeDown
        expr: up{job="lograft"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: "Start the node, even if its disk is lost. If it is running, run: lograft doctor"
      - alert: LograftNoLeader
        expr: max by (job) (lograft_has_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader and is unavailable"
          description: "A majority of the voters must be running and able to reach each other."
      - alert: LograftBackupBehind
        expr: lograft_backup_lag_seconds > 60 or lograft_backup_failing == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot keep the backup up to date"
      - alert: LograftBackupUnchecked
        expr: time() - max by (job) (lograft_backup_checked_timestamp_seconds and lograft_backup_enabled == 1) > 36 * 3600
        for: 1h
        annotations:
          summary: "The backup has not passed its daily check, and may not be restorable"
      - alert: LograftBackupNotConfigured
        expr: lograft_backup_enabled == 0 and on (job) lograft_backup_enabled == 1
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} lacks --backup-url, so the backup stops while it leads"
      - alert: LograftDiskLow
        expr: lograft_disk_free_bytes < 1.25 * lograft_state_size_bytes + 2^27 or predict_linear(lograft_disk_free_bytes[1h], 4 * 3600) < 0
        for: 10m
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, or will be within four hours"
      - alert: LograftDiskFull
        expr: lograft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Free up disk space. Writes resume automatically."
      - alert: LograftDataNearLimit
        expr: max by (job) (lograft_memory_bytes{purpose="data"} / ignoring (purpose) (lograft_memory_data_limit_bytes > 0)) > 0.8
        for: 1m
        annotations:
          summary: "The data takes over 80% of its memory: delete keys, or raise the memory limits"
      - alert: LograftDataGrowing
        expr: max by (job) (predict_linear(lograft_memory_bytes{purpose="data"}[1h], 4 * 3600) / ignoring (purpose) (lograft_memory_data_limit_bytes > 0)) > 1
        for: 10m
        annotations:
          summary: "The data will fill its memory within four hours"
      - alert: LograftMemoryFull
        expr: max by (job) (lograft_memory_bytes{purpose="data"} / ignoring (purpose) (lograft_memory_data_limit_bytes > 0)) >= 1
        labels: {severity: critical}
        annotations:
          summary: "Writes that add data are refused: delete keys, or raise the memory limits"
      - alert: LograftShortOfMemory
        expr: lograft_memory_used_bytes / (lograft_memory_limit_bytes > 0) > 0.9
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} is near its memory limit: raise the limit, or move clients"
      - alert: LograftDiskLostData
        expr: lograft_member_data_loss_total > 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.member }} has lost acknowledged data"
          description: "Replace the disk, then run: lograft member replace {{ $labels.member }}"
      - alert: LograftMemberReplaced
        expr: max by (job) (increase(lograft_member_replacements_total[1h])) > 0
        annotations:
          summary: "A member lost its data directory and was replaced: run lograft doctor"
      - alert: LograftCorruption
        expr: increase(lograft_corruptions_total{kind!="disagreement"}[1d]) > 0
        annotations:
          summary: "{{ $labels.instance }} has detected corruption ({{ $labels.kind }})"
          description: "The node repairs itself, but its disk or memory may be failing. Run: lograft doctor"
      - alert: LograftCorruptionNotRepaired
        expr: lograft_corruptions_total{kind!="disagreement"} > lograft_repairs_total
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot repair its corruption ({{ $labels.kind }})"
      - alert: LograftMembersDisagree
        expr: lograft_corruptions_total{kind="disagreement"} > lograft_repairs_total
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes, because the members' states differ"
      - alert: LograftSlowFlushes
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(lograft_stage_seconds_bucket{stage="flush"}[5m]))) > 0.1
        for: 10m
        annotations:
          summary: "The p99 flush latency on {{ $labels.instance }} exceeds 100 ms"
          description: "Slow flushes delay every write. Check the disk with: lograft doctor --data-dir DIR"
      - alert: LograftManyLeaders
        expr: increase(lograft_leader_changes_total[15m]) > 5
        annotations:
          summary: "Frequent leader changes"
          description: "Check disk and network latency. A longer --election-timeout tolerates more delay."
      - alert: LograftMemberLags
        expr: lograft_member_lag_entries > 10000
        for: 10m
        annotations:
          summary: "{{ $labels.member }} lags by {{ $value }} entries"
      - alert: LograftCertificateExpires
        expr: (lograft_clients_certificate_expires_seconds > 0) - time() < 14 * 86400 or (lograft_peers_certificate_expires_seconds > 0) - time() < 14 * 86400
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the certificate file. The node reloads it automatically."
      - alert: LograftCaExpires
        expr: (lograft_clients_ca_expires_seconds > 0) - time() < 30 * 86400 or (lograft_peers_ca_expires_seconds > 0) - time() < 30 * 86400
        annotations:
          summary: "A CA of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "See `lograft help tls`, 'Rotate the CA'."
      - alert: LograftAuditLogFails
        expr: increase(lograft_audit_failures_total[15m]) > 0
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          description: "Audit events are being dropped or, with --audit-log-required, changes are rejected. Check for a full disk."
