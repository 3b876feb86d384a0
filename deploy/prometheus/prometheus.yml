# How Prometheus finds a region's nodes. A node serves its metrics where it serves its API, and on its health port (7402), which responds while a node starts.
#
# Start with: prometheus --config.file=prometheus.yml

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: holdfast
    # For nodes with TLS and auth, with a token of the role viewer. The health port needs none of these.
    # scheme: https
    # tls_config: { ca_file: ca.pem }
    # authorization: { credentials_file: viewer.token }
    static_configs:
      - targets:
          - 127.0.0.1:7400
