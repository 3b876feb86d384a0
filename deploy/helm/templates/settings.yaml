apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "holdfast.metadata" (list . "" "node") | nindent 2 }}
data:
  {{- with .Values.issuers }}
  issuers.toml: |
    {{- toToml . | trim | nindent 4 }}
  {{- end }}
  node.toml: |
    {{- include "holdfast.nodeSettings" . | nindent 4 }}
    region = {{ quote .Values.region }}
    {{- if .Values.cluster.create }}
    region_file = "/etc/holdfast/settings/region.toml"
  region.toml: |
    {{- include "holdfast.regionFile" . | nindent 4 }}
    {{- else }}
    # A node with an empty volume waits for a member, and never creates a cluster.
    join = {{ concat .Values.join (include "holdfast.addresses" (list . 7401) | fromJsonArray) | toJson }}
    {{- end }}
