# Written by deploy/kubernetes/render. docs/guides/deploy/kubernetes.md says in which order to apply these files.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
    holdfast/cluster: "payments"
    holdfast/region: "eu"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: node
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast-nodes
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
spec:
  clusterIP: None
  # Nodes have to find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
  ports:
    - { name: api, port: 7400, targetPort: api }
    - { name: peer, port: 7401, targetPort: peer }
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
spec:
  selector:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
  ports:
    - { name: api, port: 7400, targetPort: api }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
spec:
  serviceName: holdfast-nodes
  replicas: 3
  ordinals:
    start: 1
  # No node is ready before all founders run, or after a restart before a majority does.
  podManagementPolicy: Parallel
  # Time for a restarted node to lead again. An update is safe without it, and Kubernetes 1.33 ignores it.
  minReadySeconds: 15
  updateStrategy:
    # Safe only with the admission policy.
    type: RollingUpdate
    # Without this, a deleted pod may return with the old template, and an update could not repair the pod that it waits for.
    rollingUpdate: { partition: 0 }
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: holdfast
        app.kubernetes.io/name: holdfast
        holdfast/cluster: payments
      annotations:
        checksum/settings: 08c9c58e113324e523d629426c691b6f13aea1d6785814de787305b0df28b918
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
      # A shutdown takes at most linger_ms + drain_ms + 30 s.
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: "topology.kubernetes.io/zone"
          # With a domain for each pod, the skew is counted from 0: it limits the pods of a domain, whatever becomes of the others.
          minDomains: 3
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: "holdfast"
              app.kubernetes.io/component: node
        - topologyKey: "kubernetes.io/hostname"
          # With a domain for each pod, the skew is counted from 0: it limits the pods of a domain, whatever becomes of the others.
          minDomains: 3
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: holdfast
              app.kubernetes.io/instance: "holdfast"
              app.kubernetes.io/component: node
      containers:
        - name: holdfast
          image: "registry.example.com/holdfast:0.11.0"
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          args: [server, --config, /etc/holdfast/settings/node.toml]
          env:
            - name: HOLDFAST_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: HOLDFAST_ADVERTISE
              value: "holdfast-$(HOLDFAST_NODE_ID).holdfast-nodes.holdfast.svc:7400"
            - name: HOLDFAST_PEER_ADVERTISE
              value: "holdfast-$(HOLDFAST_NODE_ID).holdfast-nodes.holdfast.svc:7401"
            # For `kubectl exec … -- holdfast ctl`.
            - name: HOLDFAST_ADDRESS
              value: unix:/var/lib/holdfast/data/admin.sock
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
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
          volumeMounts:
            - { name: data, mountPath: /var/lib/holdfast }
            - { name: settings, mountPath: /etc/holdfast/settings, readOnly: true }
            - { name: tls, mountPath: /etc/holdfast/tls, readOnly: true }
      volumes:
        - name: settings
          configMap:
            name: holdfast
        - name: tls
          projected:
            defaultMode: 288 # 0440
            sources:
              - secret:
                  name: "holdfast-tls"
                  items:
                    - { key: tls.crt, path: tls.crt }
                    - { key: tls.key, path: tls.key }
                    - { key: ca.crt, path: ca.crt }
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # The API server refuses a change here, and with it one of `replicas`: the number of pods is not that of the voters.
        annotations:
          holdfast/shape: cluster.id=payments partitions=4 tenants=registered region=eu nodes=3 firstNodeId=1
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 32Gi
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: node
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 7400 }]
      from:
        - podSelector:
            matchLabels:
              holdfast/cluster: payments
        - podSelector: {}
    - ports: [{ port: 7401 }]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/component: node
              holdfast/cluster: payments
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast-gateway
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: gateway
    app.kubernetes.io/version: "0.11.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: "holdfast"
      app.kubernetes.io/component: gateway
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 8080 }]
      from:
        - podSelector: {}
