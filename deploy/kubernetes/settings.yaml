# Written by deploy/kubernetes/render. docs/guides/deploy/kubernetes.md says in which order to apply these files.
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: holdfast
  namespace: "holdfast"
  labels:
    app.kubernetes.io/name: holdfast
    app.kubernetes.io/instance: "holdfast"
    app.kubernetes.io/component: node
    app.kubernetes.io/version: "0.11.0"
data:
  node.toml: |
    # A directory of the node's own, which it closes to other users. The root of the volume belongs to root.
    data_dir = "/var/lib/holdfast/data"
    listen = "0.0.0.0:7400"
    peer_listen = "0.0.0.0:7401"
    health_listen = "0.0.0.0:7402"
    tls_cert = "/etc/holdfast/tls/tls.crt"
    tls_key = "/etc/holdfast/tls/tls.key"
    peer_tls_cert = "/etc/holdfast/tls/tls.crt"
    peer_tls_key = "/etc/holdfast/tls/tls.key"
    peer_tls_client_ca = "/etc/holdfast/tls/ca.crt"
    peer_names = ["node.payments.holdfast.internal"]
    insecure = false
    auth = "require"
    on_lost_disk = "rejoin"
    region = "eu"
    # A node with an empty volume waits for a member, or for `holdfast init`.
    join = ["holdfast-1.holdfast-nodes.holdfast.svc:7401","holdfast-2.holdfast-nodes.holdfast.svc:7401","holdfast-3.holdfast-nodes.holdfast.svc:7401"]
    region_file = "/etc/holdfast/settings/region.toml"
  region.toml: |
    cluster_id = "payments"
    partitions = 4
    tenants = "registered"
    [[node]]
    id = 1
    region = "eu"
    api = "holdfast-1.holdfast-nodes.holdfast.svc:7400"
    peer = "holdfast-1.holdfast-nodes.holdfast.svc:7401"
    [[node]]
    id = 2
    region = "eu"
    api = "holdfast-2.holdfast-nodes.holdfast.svc:7400"
    peer = "holdfast-2.holdfast-nodes.holdfast.svc:7401"
    [[node]]
    id = 3
    region = "eu"
    api = "holdfast-3.holdfast-nodes.holdfast.svc:7400"
    peer = "holdfast-3.holdfast-nodes.holdfast.svc:7401"
