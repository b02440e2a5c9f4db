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
              summary: "n1 does not answer"
              description: "Start it. If its disk is lost: lograft member replace NAME"
      - {eval_time: 5m, alertname: LograftNoLeader}
      - eval_time: 8m
        alertname: LograftDiskFull
        exp_alerts:
          - exp_labels: {job: lograft, instance: n2, severity: critical}
            exp_annotations:
              summary: "The disk of n2 is full"
              description: "Make room on it. Writes go on by themselves."
      # Nothing expires where there is no TLS.
      - eval_time: 1m
        alertname: LograftCertificateExpires
        exp_alerts:
          - exp_labels: {instance: n2}
            exp_annotations:
              summary: "A certificate of n2 expires in 9d 23h 59m 0s"
              description: "Replace its file: the node reads it by itself."
      - eval_time: 1m
        alertname: LograftCaExpires
        exp_alerts:
          - exp_labels: {instance: n2}
            exp_annotations:
              summary: "A CA of n2 expires in 19d 23h 59m 0s"
              description: "Rotate the CA: see 'A certificate has expired' in OPERATIONS.md."
