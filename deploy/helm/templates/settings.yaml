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
    # A node with an empty volume waits for a member, or for `holdfast init`.
    join = {{ concat .Values.join (include "holdfast.addresses" (list . 7401) | fromJsonArray) | toJson }}
    {{- if not (or .Values.join (include "holdfast.restoredNode" .)) }}
    region_file = "/etc/holdfast/settings/region.toml"
  region.toml: |
    {{- include "holdfast.regionFile" . | nindent 4 }}
    {{- end }}
