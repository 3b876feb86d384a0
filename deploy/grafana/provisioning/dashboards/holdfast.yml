# Loads the dashboards. Copy this file to /etc/grafana/provisioning/dashboards, and the JSON files to `path`.
apiVersion: 1
providers:
  - name: holdfast
    folder: Holdfast
    type: file
    options:
      path: /etc/grafana/dashboards/holdfast
