# For a Grafana without a Prometheus data source: set `url`, and copy this file to /etc/grafana/provisioning/datasources.
apiVersion: 1
datasources:
  - name: Prometheus
    uid: holdfast-prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    jsonData:
      # The scrape interval. Grafana derives the window of rates from it.
      timeInterval: 15s
