{{- $name := include "holdfast.name" . }}
{{- $node := list . "node" }}
{{- $own := include "holdfast.own" . | fromYaml }}
{{- $host := replace "{n}" "$(HOLDFAST_NODE_ID)" $own.host }}
{{- $settings := .Values.settings -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "holdfast.metadata" (list . "" "node") | nindent 2 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $own.count }}
  ordinals:
    start: {{ $own.firstNodeId }}
  # No node is ready before all founders run, or after a restart before a majority does.
  podManagementPolicy: Parallel
  # Time for a restarted node to lead again. An update is safe without it, and Kubernetes 1.33 ignores it.
  minReadySeconds: 15
  updateStrategy:
    {{- if .Values.manualUpdates }}
    type: OnDelete
    {{- else }}
    # Safe only with the admission policy.
    type: RollingUpdate
    # Without this, a deleted pod may return with the old template, and an update could not repair the pod that it waits for.
    rollingUpdate: { partition: 0 }
    {{- end }}
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "holdfast.selector" $node | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "holdfast.podLabels" $node | nindent 8 }}
      annotations:
        {{- merge (dict "checksum/settings" (include "holdfast.nodeSettings" . | sha256sum)) .Values.pod.annotations | toYaml | nindent 8 }}
    spec:
      {{- include "holdfast.pod" . | nindent 6 }}
      # A shutdown takes at most linger_ms + drain_ms + 30 s.
      terminationGracePeriodSeconds: {{ div (add (dig "linger_ms" 5000 $settings) (dig "drain_ms" 10000 $settings)) 1000 | add 45 }}
      {{- with .Values.spreadOver }}
      topologySpreadConstraints:
        {{- range . }}
        - topologyKey: {{ quote . }}
          # With a domain for each pod, the skew is counted from 0: it limits the pods of a domain, whatever becomes of the others.
          minDomains: {{ $own.count }}
          maxSkew: {{ div (add $own.count 2) 3 }}
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "holdfast.selector" $node | nindent 14 }}
        {{- if gt (int $own.count) 3 }}
        - topologyKey: {{ quote . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "holdfast.selector" $node | nindent 14 }}
        {{- end }}
        {{- end }}
      {{- end }}
      containers:
        - name: holdfast
          {{- include "holdfast.container" . | nindent 10 }}
          args: [server, --config, /etc/holdfast/settings/node.toml]
          env:
            - name: HOLDFAST_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: HOLDFAST_ADVERTISE
              value: "{{ $host }}:7400"
            - name: HOLDFAST_PEER_ADVERTISE
              value: "{{ $host }}:7401"
            {{- if ne (dig "auth" (ternary "off" "require" .Values.insecure) $settings) "off" }}
            # For `kubectl exec … -- holdfast ctl`.
            - name: HOLDFAST_ADDRESS
              value: unix:/var/lib/holdfast/data/admin.sock
            {{- end }}
            {{- include "holdfast.added" (list .Values.pod.env 12) }}
          ports:
            - { name: api, containerPort: 7400 }
            - { name: peer, containerPort: 7401 }
            - { name: metrics, containerPort: 7402 }
          # The port responds from the start of the process, so a long recovery needs no startup probe.
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Fails within linger_ms of SIGTERM.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: settings, mountPath: /etc/holdfast/settings, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
            {{- end }}
            {{- if .Values.rootKeySecret }}
            - { name: root-key, mountPath: /etc/holdfast/root-key, readOnly: true }
            {{- end }}
            {{- if .Values.checksSecret }}
            - { name: checks, mountPath: /etc/holdfast/checks, readOnly: true }
            {{- end }}
            {{- include "holdfast.added" (list .Values.pod.volumeMounts 12) }}
      volumes:
        - name: settings
          configMap:
            name: {{ $name }}
        {{- if .Values.tls.secretName }}
        {{- include "holdfast.tlsVolume" (list . "tls" "tls.crt" "tls.key") | nindent 8 }}
        {{- end }}
        {{- with .Values.rootKeySecret }}
        - name: root-key
          secret: { secretName: {{ quote . }}, defaultMode: 288 } # 0440
        {{- end }}
        {{- with .Values.checksSecret }}
        {{- include "holdfast.secretVolume" (list "checks" . "checks.toml") | nindent 8 }}
        {{- end }}
        {{- include "holdfast.added" (list .Values.pod.volumes 8) }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # The API server refuses a change here, and with it one of `replicas`: the number of pods is not that of the voters.
        annotations:
          holdfast/shape: {{ include "holdfast.shape" . }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "holdfast.metadata" (list . "" "node") | nindent 2 }}
    {{- include "holdfast.regionLabels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "holdfast.selector" $node | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "holdfast.metadata" (list . "-nodes" "node") | nindent 2 }}
{{- include "holdfast.service" .Values.headlessService }}
  clusterIP: None
  # Nodes have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "holdfast.selector" $node | nindent 4 }}
  ports:
    - { name: api, port: 7400, targetPort: api }
    - { name: peer, port: 7401, targetPort: peer }
---
apiVersion: v1
kind: Service
metadata:
  {{- include "holdfast.metadata" (list . "" "node") | nindent 2 }}
{{- include "holdfast.service" .Values.service }}
  selector:
    {{- include "holdfast.selector" $node | nindent 4 }}
  ports:
    - { name: api, port: 7400, targetPort: api }
