{{- /* In this file, .Values.pod has the fields of gateway.pod. */}}
{{- $values := deepCopy .Values }}
{{- range $field, $value := .Values.gateway.pod }}{{ $_ := set $values.pod $field $value }}{{ end }}
{{- with and .Values.gateway.enabled (dict "Values" $values "Release" .Release "Chart" .Chart) }}
{{- $gateway := list . "gateway" }}
{{- $metadata := include "holdfast.metadata" (list . "-gateway" "gateway") }}
{{- $settings := include "holdfast.gatewaySettings" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $metadata | nindent 2 }}
data:
  gateway.toml: |
    {{- $settings | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels:
      {{- include "holdfast.selector" $gateway | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "holdfast.podLabels" $gateway | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/settings" (sha256sum $settings)) .Values.pod.annotations | toYaml | nindent 8 }}
    spec:
      {{- include "holdfast.pod" . | nindent 6 }}
      # A shutdown takes at most preStop + `drain` + `settle` + 2 s. By default `drain` is the longest `upstream_timeout`.
      {{- $drain := include "holdfast.longestSeconds" (list .Values.gateway.config "drain|upstream_timeout" 60) }}
      {{- $settle := include "holdfast.longestSeconds" (list .Values.gateway.config "settle" 10) }}
      terminationGracePeriodSeconds: {{ add $drain $settle 50 }}
      {{- with .Values.spreadOver }}
      topologySpreadConstraints:
        {{- range . }}
        - topologyKey: {{ quote . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "holdfast.selector" $gateway | nindent 14 }}
        {{- end }}
      {{- end }}
      containers:
        - name: gateway
          {{- include "holdfast.container" . | nindent 10 }}
          args: [gateway, --config, /etc/holdfast/settings/gateway.toml]
          {{- with .Values.pod.env }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - { name: http, containerPort: 8080 }
            - { name: metrics, containerPort: 9464 }
          # /healthz does not depend on the store: `fail` of a route decides what happens without it.
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # The gateway accepts no connection after SIGTERM, so the Service has to drop the pod first.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          resources:
            {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - { name: settings, mountPath: /etc/holdfast/settings, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: ca, mountPath: /etc/holdfast/ca, readOnly: true }
            {{- end }}
            {{- if or .Values.gateway.tokenSecret .Values.gateway.tokenAudience }}
            - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
            {{- end }}
            {{- if .Values.gateway.tlsSecret }}
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
            {{- end }}
            {{- include "holdfast.added" (list .Values.pod.volumeMounts 12) }}
      volumes:
        - name: settings
          configMap:
            name: {{ include "holdfast.name" . }}-gateway
        {{- if .Values.tls.secretName }}
        {{- include "holdfast.tlsVolume" (list . "ca") | nindent 8 }}
        {{- end }}
        {{- with .Values.gateway.tokenSecret }}
        {{- include "holdfast.secretVolume" (list "token" . "token") | nindent 8 }}
        {{- end }}
        {{- with .Values.gateway.tokenAudience }}
        - name: token
          projected:
            sources:
              # Renewed with a fifth of its time left, so it outlasts over four hours without the API server.
              - serviceAccountToken: { path: token, audience: {{ quote . }}, expirationSeconds: 86400 }
        {{- end }}
        {{- with .Values.gateway.tlsSecret }}
        {{- include "holdfast.secretVolume" (list "tls" . "tls.crt" "tls.key") | nindent 8 }}
        {{- end }}
        {{- include "holdfast.added" (list .Values.pod.volumes 8) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- $metadata | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "holdfast.selector" $gateway | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
{{- include "holdfast.service" .Values.gateway.service }}
  selector:
    {{- include "holdfast.selector" $gateway | nindent 4 }}
  ports:
    - { name: {{ if .Values.gateway.tlsSecret }}https{{ else }}http{{ end }}, port: 8080, targetPort: http }
{{- end }}
