# promtool test rules deploy/prometheus/tests.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'up{job="lograft", instance="n1"}', values: "1x4 0x40"}
      - {series: 'lograft_has_leader{job="lograft", instance="n1"}', values: "1x40"}
      - {series: 'lograft_disk_full{job="lograft", instance="n2"}', values: "0x20 1x20"}
      - {series: 'lograft_clients_certificate_expires_seconds{instance="n1"}', values: "0x40"}
      - {series: 'lograft_clients_certificate_expires_seconds{instance="n2"}', values: "864000x40"}
      - {series: 'lograft_peers_ca_expires_seconds{instance="n1"}', values: "0x40"}
      - {series: 'lograft_peers_ca_expires_seconds{instance="n2"}', values: "1728000x40"}
    alert_rule_test:
      - {eval_time: 1m, alertname: LograftNodeDown}
      - eval_time: 5m
        alertname: LograftNodeDown
        exp_alerts:
          - exp_labels: {job: lograft, instance: n1}
            exp_annotations:
              summary: "n1 is down"
              description: "Start the node, even if its disk is lost. If it is running, run: lograft doctor"
      - {eval_time: 5m, alertname: LograftNoLeader}
      - eval_time: 8m
        alertname: LograftDiskFull
        exp_alerts:
          - exp_labels: {job: lograft, instance: n2, severity: critical}
            exp_annotations:
              summary: "The disk of n2 is full"
              description: "Free up disk space. Writes resume automatically."
      # A node without TLS reports an expiry time of 0, which must not fire the alert.
      - eval_time: 1m
        alertname: LograftCertificateExpires
        exp_alerts:
          - exp_labels: {instance: n2}
            exp_annotations:
              summary: "A certificate of n2 expires in 9d 23h 59m 0s"
              description: "Replace the certificate file. The node reloads it automatically."
      - eval_time: 1m
        alertname: LograftCaExpires
        exp_alerts:
          - exp_labels: {instance: n2}
            exp_annotations:
              summary: "A CA of n2 expires in 19d 23h 59m 0s"
              description: "See `lograft help tls`, 'Rotate the CA'."
  - interval: 1m
    input_series:
      - {series: 'lograft_corruptions_total{instance="n1", kind="log"}', values: "0x4 1x30"}
      - {series: 'lograft_repairs_total{instance="n1", kind="log"}', values: "0x20 1x14"}
      - {series: 'lograft_corruptions_total{instance="n2", kind="disagreement"}', values: "0x4 1x30"}
      - {series: 'lograft_repairs_total{instance="n2", kind="disagreement"}', values: "0x20 1x14"}
    alert_rule_test:
      - {eval_time: 3m, alertname: LograftCorruption}
      - eval_time: 30m
        alertname: LograftCorruption
        exp_alerts:
          - exp_labels: {instance: n1, kind: log}
            exp_annotations:
              summary: "n1 has detected corruption (log)"
              description: "The node repairs itself, but its disk or memory may be failing. Run: lograft doctor"
      - eval_time: 18m
        alertname: LograftCorruptionNotRepaired
        exp_alerts:
          - exp_labels: {instance: n1, kind: log, severity: critical}
            exp_annotations: {summary: "n1 cannot repair its corruption (log)"}
      - eval_time: 6m
        alertname: LograftMembersDisagree
        exp_alerts:
          - exp_labels: {instance: n2, kind: disagreement, severity: critical}
            exp_annotations: {summary: "n2 refuses writes, because the members' states differ"}
      - {eval_time: 30m, alertname: LograftCorruptionNotRepaired}
      - {eval_time: 30m, alertname: LograftMembersDisagree}
  - interval: 1m
    input_series:
      - {series: 'lograft_disk_free_bytes{instance="roomy"}', values: "2000000000x30"}
      - {series: 'lograft_state_size_bytes{instance="roomy"}', values: "1000000000x30"}
      - {series: 'lograft_disk_free_bytes{instance="low"}', values: "1300000000x30"}
      - {series: 'lograft_state_size_bytes{instance="low"}', values: "1000000000x30"}
      - {series: 'lograft_disk_free_bytes{instance="filling"}', values: "9000000000-100000000x30"}
    alert_rule_test:
      - eval_time: 20m
        alertname: LograftDiskLow
        exp_alerts:
          - exp_labels: {instance: low}
            exp_annotations: {summary: "The disk of low is nearly full, or will be within four hours"}
          - exp_labels: {instance: filling}
            exp_annotations: {summary: "The disk of filling is nearly full, or will be within four hours"}
  - interval: 1m
    input_series:
      - {series: 'lograft_backup_lag_seconds{instance="stuck"}', values: "0+60x10"}
      - {series: 'lograft_backup_lag_seconds{instance="idle"}', values: "2x10"}
      - {series: 'lograft_backup_enabled{instance="idle"}', values: "1x20"}
      - {series: 'lograft_backup_enabled{instance="new"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 20m
        alertname: LograftBackupNotConfigured
        exp_alerts:
          - exp_labels: {instance: new}
            exp_annotations: {summary: "new lacks --backup-url, so the backup stops while it leads"}
      - eval_time: 10m
        alertname: LograftBackupBehind
        exp_alerts:
          - exp_labels: {instance: stuck}
            exp_annotations: {summary: "stuck cannot keep the backup up to date"}
  - interval: 5m
    input_series:
      - {series: 'lograft_backup_enabled{job="stale"}', values: "1x460"}
      - {series: 'lograft_backup_checked_timestamp_seconds{job="stale"}', values: "60x460"}
      - {series: 'lograft_backup_enabled{job="checked"}', values: "1x460"}
      - {series: 'lograft_backup_checked_timestamp_seconds{job="checked"}', values: "60x288 86460x172"}
      - {series: 'lograft_backup_enabled{job="none"}', values: "0x460"}
      - {series: 'lograft_backup_checked_timestamp_seconds{job="none"}', values: "0x460"}
    alert_rule_test:
      - eval_time: 38h
        alertname: LograftBackupUnchecked
        exp_alerts:
          - exp_labels: {job: stale}
            exp_annotations: {summary: "The backup has not passed its daily check, and may not be restorable"}
  - interval: 1m
    input_series:
      - {series: 'lograft_memory_bytes{job="growing", purpose="data"}', values: "0+2x60"}
      - {series: 'lograft_memory_data_limit_bytes{job="growing"}', values: "100x60"}
      - {series: 'lograft_memory_bytes{job="steady", purpose="data"}', values: "50x60"}
      - {series: 'lograft_memory_data_limit_bytes{job="steady"}', values: "100x60"}
      - {series: 'lograft_memory_bytes{job="unlimited", purpose="data"}', values: "50x60"}
      - {series: 'lograft_memory_data_limit_bytes{job="unlimited"}', values: "0x60"}
      - {series: 'lograft_memory_bytes{job="steady", purpose="history"}', values: "0+2x60"}
      - {series: 'lograft_memory_used_bytes{instance="n1"}', values: "89x20 91x20"}
      - {series: 'lograft_memory_limit_bytes{instance="n1"}', values: "100x40"}
    alert_rule_test:
      - {eval_time: 5m, alertname: LograftDataGrowing}
      - eval_time: 20m
        alertname: LograftDataGrowing
        exp_alerts:
          - exp_labels: {job: growing}
            exp_annotations: {summary: "The data will fill its memory within four hours"}
      - {eval_time: 39m, alertname: LograftDataNearLimit}
      - eval_time: 43m
        alertname: LograftDataNearLimit
        exp_alerts:
          - exp_labels: {job: growing}
            exp_annotations: {summary: "The data takes over 80% of its memory: delete keys, or raise the memory limits"}
      - {eval_time: 49m, alertname: LograftMemoryFull}
      - eval_time: 50m
        alertname: LograftMemoryFull
        exp_alerts:
          - exp_labels: {job: growing, severity: critical}
            exp_annotations: {summary: "Writes that add data are refused: delete keys, or raise the memory limits"}
      - {eval_time: 20m, alertname: LograftShortOfMemory}
      - eval_time: 25m
        alertname: LograftShortOfMemory
        exp_alerts:
          - exp_labels: {instance: n1}
            exp_annotations: {summary: "n1 is near its memory limit: raise the limit, or move clients"}
  - interval: 1m
    input_series:
      - {series: 'lograft_member_replacements_total{job="lograft", instance="n1"}', values: "0x10 1x90"}
      - {series: 'lograft_member_replacements_total{job="lograft", instance="n2"}', values: "0x10 1x90"}
    alert_rule_test:
      - {eval_time: 5m, alertname: LograftMemberReplaced}
      - eval_time: 15m
        alertname: LograftMemberReplaced
        exp_alerts:
          - exp_labels: {job: lograft}
            exp_annotations: {summary: "A member lost its data directory and was replaced: run lograft doctor"}
      - {eval_time: 80m, alertname: LograftMemberReplaced}
