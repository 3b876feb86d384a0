{{- /* A rule with an empty `from` admits every source, so an empty list renders no rule. */}}
{{- define "holdfast.ingress" }}
{{- with last . }}
- ports: [{ port: {{ first $ }} }]
  from:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- $cluster := dict "holdfast/cluster" .Values.cluster.id }}
{{- $pods := dict "podSelector" (dict "matchLabels" $cluster) }}
{{- $nodes := dict "podSelector" (dict "matchLabels" (merge (dict "app.kubernetes.io/component" "node") $cluster)) -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "holdfast.metadata" (list . "" "node") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "holdfast.selector" (list . "node") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- include "holdfast.ingress" (list 7400 (concat (list $pods) $policy.clients $policy.peers)) | trim | nindent 4 }}
    {{- include "holdfast.ingress" (list 7401 (prepend $policy.peers $nodes)) | trim | nindent 4 }}
    {{- with $policy.monitoring }}
    {{- include "holdfast.ingress" (list 7402 .) | trim | nindent 4 }}
    {{- end }}
{{- if .Values.gateway.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "holdfast.metadata" (list . "-gateway" "gateway") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "holdfast.selector" (list . "gateway") | nindent 6 }}
  policyTypes: [Ingress]
  {{- with print (include "holdfast.ingress" (list 8080 $policy.clients)) (include "holdfast.ingress" (list 9464 $policy.monitoring)) }}
  ingress:
    {{- trim . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
