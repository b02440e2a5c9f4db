# For a cluster on this machine: prometheus --config.file deploy/prometheus/prometheus.yml
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lograft
    static_configs:
      - targets: ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"]
    # If auth is enabled or client certificates are required, scrape the --listen-metrics-urls ports instead, or send
    # the token of a user with an observer role (`lograft role set watcher --observer`):
    # authorization: { credentials_file: /etc/prometheus/lograft.token }
