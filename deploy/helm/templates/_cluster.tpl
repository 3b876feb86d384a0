{{/* Names, numbers and addresses. */}}

{{- define "holdfast.name" -}}
{{ if contains "holdfast" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-holdfast{{ end }}
{{- end }}

{{/* The number of the restored node's pod, or nothing. A node adds 1000 to its number whenever it loses its volume. */}}
{{- define "holdfast.restoredNode" -}}
{{ with (.Values.restore | default dict).node }}{{ mod . 1000 }}{{ end }}
{{- end }}

{{/* The nodes of this release, as YAML: count, firstNodeId, host. */}}
{{- define "holdfast.own" -}}
{{- $own := .Values }}
{{- range .Values.cluster.regions }}{{ if eq .name $.Values.region }}{{ $own = . }}{{ end }}{{ end }}
{{- $restored := include "holdfast.restoredNode" . }}
{{- $name := include "holdfast.name" . -}}
count: {{ if or $own.witness $restored }}1{{ else }}{{ .Values.nodes }}{{ end }}
firstNodeId: {{ $restored | default $own.firstNodeId }}
host: {{ $own.host | default (printf "%s-{n}.%s-nodes.%s.svc" $name $name .Release.Namespace) | quote }}
{{- end }}

{{/* The addresses of this release's nodes, as a JSON list. Takes (list $ PORT). */}}
{{- define "holdfast.addresses" -}}
{{- $own := include "holdfast.own" (first .) | fromYaml }}
{{- $addresses := list }}
{{- range $index := until (int $own.count) }}
{{- $host := replace "{n}" (add $own.firstNodeId $index | toString) $own.host }}
{{- $addresses = append $addresses (printf "%s:%d" $host (last $)) }}
{{- end }}
{{- toJson $addresses }}
{{- end }}

{{/* The addresses of the nodes that serve clients in other regions, as a JSON list. */}}
{{- define "holdfast.elsewhere" -}}
{{- $addresses := list }}
{{- range $region := .Values.cluster.regions }}
{{- if not (or $region.witness (eq $region.name $.Values.region)) }}
{{- range $index := until (int $.Values.nodes) }}
{{- $host := replace "{n}" (add $region.firstNodeId $index | toString) $region.host }}
{{- $addresses = append $addresses (printf "%s:7400" $host) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $addresses }}
{{- end }}

{{/*
The addresses that the backup job tries, in their order. Nodes have different tables, so a job that let the Service choose would often
send the whole store again, and could not continue the upload of a killed job.
*/}}
{{- define "holdfast.backupAddresses" -}}
{{- $name := include "holdfast.name" . }}
{{- $own := include "holdfast.own" . | fromYaml }}
{{- $scheme := empty .Values.tls.secretName | ternary "http" "https" }}
{{- range until (int $own.count) -}}
{{ $scheme }}://{{ $name }}-{{ add $own.firstNodeId . }}.{{ $name }}-nodes.{{ $.Release.Namespace }}.svc:7400,
{{- end -}}
{{ $scheme }}://{{ $name }}.{{ .Release.Namespace }}.svc:7400
{{- end }}

{{/* Without a value, the release keeps the partitions of its StatefulSet, or of the volume that an uninstall has left. */}}
{{- define "holdfast.partitions" -}}
{{- if .Values.cluster.partitions }}
{{- .Values.cluster.partitions }}
{{- else }}
{{- $name := include "holdfast.name" . }}
{{- $claim := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "volumeClaimTemplates" list | first }}
{{- if not $claim }}
{{- $first := (include "holdfast.own" . | fromYaml).firstNodeId }}
{{- $claim = lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-%v" $name $first) }}
{{- end }}
{{- dig "metadata" "annotations" "holdfast/shape" "" $claim | regexFind " partitions=[0-9]+" | trimPrefix " partitions=" | default 4 }}
{{- end }}
{{- end }}

{{/* What a release cannot change. */}}
{{- define "holdfast.shape" -}}
{{- $own := include "holdfast.own" . | fromYaml -}}
cluster.id={{ .Values.cluster.id }} partitions={{ include "holdfast.partitions" . }} tenants={{ .Values.cluster.tenants }} region={{ .Values.region }} nodes={{ $own.count }} firstNodeId={{ $own.firstNodeId }}
{{- with .Values.cluster.homes }} homes={{ join "," . }}{{ end }}
{{- end }}

{{- define "holdfast.nodeName" -}}
{{ .Values.tls.nodeName | default (printf "node.%s.holdfast.internal" .Values.cluster.id) }}
{{- end }}

{{- define "holdfast.regionFile" -}}
{{- $regions := .Values.cluster.regions }}
{{- if not $regions }}{{ $regions = list (set (include "holdfast.own" . | fromYaml) "name" .Values.region) }}{{ end -}}
cluster_id = {{ quote .Values.cluster.id }}
partitions = {{ include "holdfast.partitions" . }}
tenants = {{ quote .Values.cluster.tenants }}
{{- with .Values.cluster.homes }}
homes = {{ toJson . }}
{{- end }}
{{- range $region := $regions }}
{{- range $index := until (ternary 1 (int $.Values.nodes) (default false $region.witness)) }}
{{- $id := add $region.firstNodeId $index }}
{{- $host := replace "{n}" (toString $id) $region.host }}

[[node]]
id = {{ $id }}
region = {{ quote $region.name }}
api = "{{ $host }}:7400"
peer = "{{ $host }}:7401"
{{- if $region.witness }}
role = "witness"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings whose change restarts the nodes. */}}
{{- define "holdfast.nodeSettings" -}}
# A directory of the node's own, which it closes to other users. The root of the volume belongs to root.
data_dir = "/var/lib/holdfast/data"
listen = "{{ .Values.pod.listen }}:7400"
peer_listen = "{{ .Values.pod.listen }}:7401"
health_listen = "{{ .Values.pod.listen }}:7402"
{{- if .Values.tls.secretName }}
tls_cert = "/etc/holdfast/tls/tls.crt"
tls_key = "/etc/holdfast/tls/tls.key"
peer_tls_cert = "/etc/holdfast/tls/tls.crt"
peer_tls_key = "/etc/holdfast/tls/tls.key"
peer_tls_client_ca = "/etc/holdfast/tls/ca.crt"
peer_names = [{{ include "holdfast.nodeName" . | quote }}]
{{- end }}
insecure = {{ .Values.insecure }}
{{- if .Values.rootKeySecret }}
root_key_file = "/etc/holdfast/root-key/root.key"
{{- end }}
{{- if .Values.checksSecret }}
checks_file = "/etc/holdfast/checks/checks.toml"
{{- end }}
{{- with .Values.issuers }}
# Its checksum, so that a change restarts the nodes: {{ toToml . | sha256sum }}
issuers_file = "/etc/holdfast/settings/issuers.toml"
{{- end }}
{{- $defaults := dict "on_lost_disk" "rejoin" "auth" (ternary "off" "require" .Values.insecure) }}
{{- range $name, $value := mergeOverwrite $defaults .Values.settings }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "holdfast.gatewaySettings" -}}
listen = "{{ .Values.pod.listen }}:8080"
admin_listen = "{{ .Values.pod.listen }}:9464"
nodes = {{ include "holdfast.addresses" (list . 7400) }}
{{- /* TOML refuses a repeated name, and gateway.config may have this one before its first table. */}}
{{- $beforeTables := regexSplit `(?m)^\s*\[` .Values.gateway.config 2 | first }}
{{- /* A restore removes the other regions. If one of them came back, it would grant the same keys a second time. */}}
{{- $hasOthers := and .Values.cluster.regions (not (include "holdfast.restoredNode" .)) }}
{{- if and $hasOthers (not (regexMatch `(?m)^\s*["']?elsewhere["']?\s*=` $beforeTables)) }}
elsewhere = {{ include "holdfast.elsewhere" . }}
{{- end }}
{{- if .Values.tls.secretName }}
store_tls = { ca = "/etc/holdfast/ca/ca.crt", server_name = {{ include "holdfast.nodeName" . | quote }} }
{{- end }}
{{- if or .Values.gateway.tokenSecret .Values.gateway.tokenAudience }}
token_file = "/etc/holdfast/token/token"
{{- end }}
{{- if .Values.gateway.tlsSecret }}
tls_cert = "/etc/holdfast/tls/tls.crt"
tls_key = "/etc/holdfast/tls/tls.key"
{{- end }}
{{ trim .Values.gateway.config }}
{{- end }}

{{/* Takes TOML, a pattern of names, and their default in seconds. Returns the longest of these durations, in seconds. */}}
{{- define "holdfast.longestSeconds" -}}
{{- $longest := index . 2 }}
{{- $setting := printf `\b(?:%s)["']?\s*=\s*["']+(\d+)(ms|s|m|h|d)` (index . 1) }}
{{- $unitsMs := dict "ms" 1 "s" 1000 "m" 60000 "h" 3600000 "d" 86400000 }}
{{- range regexFindAll $setting (first .) -1 }}
{{- $ms := mul (regexReplaceAll $setting . "${1}" | atoi) (regexReplaceAll $setting . "${2}" | get $unitsMs) }}
{{- $longest = max $longest (div (add $ms 999) 1000) }}
{{- end }}
{{- $longest }}
{{- end }}
