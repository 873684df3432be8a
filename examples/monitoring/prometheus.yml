# prometheus --config.file prometheus.yml --storage.tsdb.path data --web.listen-address 127.0.0.1:9090
#
# Scrapes a server that was started with `--metrics 127.0.0.1:9464`. See docs/operating.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # alerts.yml refers to this name.
  - job_name: paramserver
    static_configs:
      # If several servers share the parameters, list all of them.
      - targets: ["127.0.0.1:9464"]
