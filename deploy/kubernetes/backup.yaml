# Written by deploy/kubernetes/render. docs/guides/deploy/kubernetes.md says in which order to apply these files.
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: holdfast-backup
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: backup
    app.kubernetes.io/version: "0.11.0"
spec:
  schedule: "17 * * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that hangs would keep all later ones from starting.
      activeDeadlineSeconds: 10800
      template:
        metadata:
          labels:
            app.kubernetes.io/component: backup
            app.kubernetes.io/instance: holdfast
            app.kubernetes.io/name: holdfast
            holdfast/cluster: payments
        spec:
          automountServiceAccountToken: false
          # The variables of services would begin with HOLDFAST_, as settings do.
          enableServiceLinks: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          restartPolicy: Never
          containers:
            - name: backup
              image: "registry.example.com/holdfast:0.11.0"
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              args:
                - ctl
                - backup
                - --to=/var/backups/holdfast
                - --keep=24
                - --address=https://holdfast-1.holdfast-nodes.holdfast.svc:7400,https://holdfast-2.holdfast-nodes.holdfast.svc:7400,https://holdfast-3.holdfast-nodes.holdfast.svc:7400,https://holdfast.holdfast.svc:7400
                - --tls-ca=/etc/holdfast/ca/ca.crt
                - --tls-server-name=node.payments.holdfast.internal
                - --token-file=/etc/holdfast/token/token
              resources:
                limits:
                  memory: 256Mi
                requests:
                  cpu: 100m
                  memory: 256Mi
              volumeMounts:
                - { name: backups, mountPath: /var/backups/holdfast }
                - { name: ca, mountPath: /etc/holdfast/ca, readOnly: true }
                - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: "holdfast-backups"
            - name: ca
              projected:
                defaultMode: 288 # 0440
                sources:
                  - secret:
                      name: "holdfast-tls"
                      items:
                        - { key: ca.crt, path: ca.crt }
            - name: token
              secret:
                secretName: "holdfast-backup-token"
                defaultMode: 288 # 0440
                items:
                  - { key: token, path: token }
