# The values from which `render` writes the manifests beside it: one region of three nodes, with a gateway and backups.
image:
  repository: registry.example.com/holdfast
cluster:
  id: payments
  # Cannot be changed later. docs/guides/capacity.md says when a cluster needs more.
  partitions: 4
region: eu
tls:
  secretName: holdfast-tls
gateway:
  enabled: true
  tokenSecret: holdfast-gateway-token
  tlsSecret: holdfast-gateway-tls
  config: |
    tenant = "shop"

    [[route]]
    path = "/{*rest}"
    upstream = ["http://payments.shop.svc:9000"]
backup:
  enabled: true
  claimName: holdfast-backups
  tokenSecret: holdfast-backup-token
