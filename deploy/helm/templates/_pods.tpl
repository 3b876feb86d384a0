{{/* What the objects and pods of all components share. Unless noted, a template takes (list $ COMPONENT). */}}

{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ quote (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Takes (list $ SUFFIX COMPONENT). */}}
{{- define "holdfast.metadata" -}}
{{- $top := first . -}}
name: {{ include "holdfast.name" $top }}{{ index . 1 }}
namespace: {{ quote $top.Release.Namespace }}
labels:
  {{- include "holdfast.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ quote $top.Chart.AppVersion }}
{{- end }}

{{- define "holdfast.podLabels" -}}
{{- $values := (first .).Values }}
{{- $own := set (include "holdfast.selector" . | fromYaml) "holdfast/cluster" $values.cluster.id }}
{{- merge $own $values.pod.labels | toYaml }}
{{- end }}

{{/* Takes $. */}}
{{- define "holdfast.pod" -}}
automountServiceAccountToken: false
# The variables of services would begin with HOLDFAST_, as settings do.
enableServiceLinks: false
securityContext:
  {{- $fixed := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
  {{- merge $fixed (.Values.pod.securityContext | default dict) | toYaml | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $name, $value := pick .Values.pod "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $name $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes $. */}}
{{- define "holdfast.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* A volume with only these keys of a Secret, for the pod's group to read. Takes (list VOLUME SECRET KEY…). */}}
{{- define "holdfast.secretVolume" -}}
- name: {{ first . }}
  secret:
    secretName: {{ index . 1 | quote }}
    defaultMode: 288 # 0440
    items:
      {{- range slice . 2 }}
      - { key: {{ . }}, path: {{ . }} }
      {{- end }}
{{- end }}
