{{- if .Values.podMonitor.enabled }}
{{- $metadata := include "holdfast.metadata" (list . "" "monitoring") | fromYaml -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- merge $metadata (dict "labels" .Values.podMonitor.labels) | toYaml | nindent 2 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The metrics have a label `endpoint`, which this one of the operator would rename.
        - { action: labeldrop, regex: endpoint }
        - { targetLabel: job, replacement: holdfast }
        - { targetLabel: job, replacement: holdfast-gateway, sourceLabels: [container], regex: gateway }
        # The address of a pod changes at every restart.
        - { targetLabel: instance, sourceLabels: [namespace, pod], separator: / }
      {{- if .Values.backup.enabled }}
      # Without this, HoldfastBackupOld cannot know of a job that has never reached a node.
      metricRelabelings:
        - { sourceLabels: [__name__], regex: holdfast_node_info, targetLabel: backups, replacement: scheduled }
      {{- end }}
{{- end }}
