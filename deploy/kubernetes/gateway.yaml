# Written by deploy/kubernetes/render. docs/guides/deploy/kubernetes.md says in which order to apply these files.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-gateway
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.11.0"
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: gateway
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast-gateway
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.11.0"
data:
  gateway.toml: |
    listen = "0.0.0.0:8080"
    admin_listen = "0.0.0.0:9464"
    nodes = ["holdfast-1.holdfast-nodes.holdfast.svc:7400","holdfast-2.holdfast-nodes.holdfast.svc:7400","holdfast-3.holdfast-nodes.holdfast.svc:7400"]
    store_tls = { ca = "/etc/holdfast/ca/ca.crt", server_name = "node.payments.holdfast.internal" }
    token_file = "/etc/holdfast/token/token"
    tls_cert = "/etc/holdfast/tls/tls.crt"
    tls_key = "/etc/holdfast/tls/tls.key"
    tenant = "shop"
    [[route]]
    path = "/{*rest}"
    upstream = ["http://payments.shop.svc:9000"]
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast-gateway
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.11.0"
spec:
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
  ports:
    - { name: https, port: 8080, targetPort: http }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-gateway
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.11.0"
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: gateway
  template:
    metadata:
      labels:
        app.kubernetes.io/component: gateway
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/name: holdfast
        holdfast/cluster: payments
      annotations:
        checksum/settings: bc9e4d3ef3e64add6db0b9ae03e14d2dca2efc33e083e2b5030e7bd7b41384f7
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
      # A shutdown takes at most preStop + `drain` + `settle` + 2 s. By default `drain` is the longest `upstream_timeout`.
      terminationGracePeriodSeconds: 120
      topologySpreadConstraints:
        - topologyKey: "topology.kubernetes.io/zone"
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: "holdfast"
              app.kubernetes.io/component: gateway
        - topologyKey: "kubernetes.io/hostname"
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: "holdfast"
              app.kubernetes.io/component: gateway
      containers:
        - name: gateway
          image: "registry.example.com/holdfast:0.11.0"
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          args: [gateway, --config, /etc/holdfast/settings/gateway.toml]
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
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 1Gi
          volumeMounts:
            - { name: settings, mountPath: /etc/holdfast/settings, readOnly: true }
            - { name: ca, mountPath: /etc/holdfast/ca, readOnly: true }
            - { name: token, mountPath: /etc/holdfast/token, readOnly: true }
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
      volumes:
        - name: settings
          configMap:
            name: holdfast-gateway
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
            secretName: "holdfast-gateway-token"
            defaultMode: 288 # 0440
            items:
              - { key: token, path: token }
        - name: tls
          secret:
            secretName: "holdfast-gateway-tls"
            defaultMode: 288 # 0440
            items:
              - { key: tls.crt, path: tls.crt }
              - { key: tls.key, path: tls.key }
