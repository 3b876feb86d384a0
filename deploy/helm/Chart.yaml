apiVersion: v2
name: holdfast
description: One region of Holdfast, a replicated idempotency store, with its gateway and backups
type: application
version: 0.11.0
appVersion: 0.11.0
# The suffix admits the versions of managed clusters, such as v1.31.2-eks-7f9249a.
kubeVersion: ">=1.31.0-0"
