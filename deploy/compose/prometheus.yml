# The Prometheus of compose.yaml.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: holdfast
    static_configs:
      - targets: ["eu:7402", "us:7402", "ap:7402"]
  - job_name: holdfast-gateway
    static_configs:
      - targets: ["gateway:9464"]
