{{- /* In this file, .Values.pod has the fields of backup.pod. */}}
{{- $values := deepCopy .Values }}
{{- range $field, $value := .Values.backup.pod }}{{ $_ := set $values.pod $field $value }}{{ end }}
{{- with and .Values.backup.enabled (dict "Values" $values "Release" .Release "Chart" .Chart) -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "holdfast.metadata" (list . "-backup" "backup") | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would keep all later ones from starting.
      activeDeadlineSeconds: {{ .Values.backup.deadlineSeconds | default 10800 | int64 }}
      template:
        metadata:
          labels:
            {{- include "holdfast.podLabels" (list . "backup") | nindent 12 }}
          {{- with .Values.pod.annotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "holdfast.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "holdfast.container" . | nindent 14 }}
              args:
                - ctl
                - backup
                {{- with .Values.backup.url }}
                - {{ quote (print "--to=" .) }}
                {{- else }}
                - --to=/var/backups/holdfast
                {{- end }}
                - --keep={{ .Values.backup.keep }}
                {{- with .Values.backup.maxSpeed }}
                {{- /* Helm would print a number from a values file as 2e+08. */}}
                - --max-speed={{ kindIs "string" . | ternary . (int64 .) }}
                {{- end }}
                - --address={{ include "holdfast.backupAddresses" . }}
                {{- if .Values.tls.secretName }}
                - --tls-ca=/etc/holdfast/ca/ca.crt
                - --tls-server-name={{ include "holdfast.nodeName" . }}
                {{- end }}
                {{- if .Values.backup.tokenSecret }}
                - --token-file=/etc/holdfast/token/token
                {{- end }}
              {{- with .Values.pod.env }}
              env:
                {{- toYaml . | nindent 16 }}
              {{- end }}
              {{- with .Values.backup.envSecret }}
              envFrom:
                - secretRef: { name: {{ quote . }} }
              {{- end }}
              resources:
                {{- toYaml .Values.backup.resources | nindent 16 }}
              volumeMounts:
                {{- if .Values.backup.claimName }}
                - { name: backups, mountPath: /var/backups/holdfast }
                {{- end }}
                {{- if .Values.tls.secretName }}
                - { name: ca, mountPath: /etc/holdfast/ca, readOnly: true }
                {{- end }}
                {{- if .Values.backup.tokenSecret }}
                - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
                {{- end }}
                {{- include "holdfast.added" (list .Values.pod.volumeMounts 16) }}
          volumes:
            {{- with .Values.backup.claimName }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ quote . }}
            {{- end }}
            {{- if .Values.tls.secretName }}
            {{- include "holdfast.tlsVolume" (list . "ca") | nindent 12 }}
            {{- end }}
            {{- with .Values.backup.tokenSecret }}
            {{- include "holdfast.secretVolume" (list "token" . "token") | nindent 12 }}
            {{- end }}
            {{- include "holdfast.added" (list .Values.pod.volumes 12) }}
{{- end }}
