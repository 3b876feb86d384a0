{{- /* Refuses values that the schema cannot judge, or that need an explanation. Renders nothing. */}}
{{- $values := .Values }}
{{- $regions := $values.cluster.regions }}
{{- $name := include "holdfast.name" . }}

{{- if gt (len $name) 44 }}
{{- fail (printf "the name %s has over 44 characters, too many for the names of its jobs: choose a shorter release name" $name) }}
{{- end }}
{{- if not $values.image.repository }}
{{- fail "set image.repository: no image is published, so build one with `make image` and push it to your registry" }}
{{- end }}
{{- if not (and $values.cluster.id $values.region) }}
{{- fail "set cluster.id and region, such as payments and eu: they cannot be changed later" }}
{{- end }}
{{- if not (or $values.tls.secretName $values.insecure) }}
{{- fail "set tls.secretName to a Secret with tls.crt, tls.key and ca.crt, or set insecure=true for a trial" }}
{{- end }}
{{- range $setting, $mode := pick $values.settings "auth" "tls" "peer_tls" }}
{{- if and (ne $mode "require") (not $values.insecure) }}
{{- fail (printf "settings.%s=%s admits callers that are not authenticated: omit it, or set insecure=true" $setting $mode) }}
{{- end }}
{{- end }}
{{- if and $values.tls.caConfigMap (not $values.tls.secretName) }}
{{- fail "tls.caConfigMap has no effect without a certificate: set tls.secretName too" }}
{{- end }}
{{- if and $values.settings.tls_client_ca (or $values.gateway.enabled $values.backup.enabled) }}
{{- fail "settings.tls_client_ca requires a certificate of every client, and the gateway and the backup job have none: omit it, or disable them" }}
{{- end }}
{{- range $label, $_ := $values.commonLabels }}
{{- if regexMatch `^(holdfast/|app\.kubernetes\.io/(name|instance|component|version)$)` $label }}
{{- fail (printf "commonLabels has %s, whose value the chart chooses: omit it" $label) }}
{{- end }}
{{- end }}
{{- range $values.pod.env }}
{{- if has .name (list "HOLDFAST_NODE_ID" "HOLDFAST_ADVERTISE" "HOLDFAST_PEER_ADVERTISE" "HOLDFAST_ADDRESS" "HOLDFAST_DATA_DIR") }}
{{- fail (printf "pod.env has %s, whose value the chart chooses: omit it" .name) }}
{{- end }}
{{- end }}

{{- with include "holdfast.restoredNode" . }}
{{- if $values.join }}
{{- fail "restore.node starts a restored node alone: omit join, or omit restore in a release that adds nodes" }}
{{- end }}
{{- end }}

{{- if and $values.join $regions }}
{{- fail "a release with join adds nodes to a running cluster: omit cluster.regions" }}
{{- end }}
{{- if and $values.join (eq (int $values.firstNodeId) 1) }}
{{- fail "a release with join needs numbers that no node ever had: set firstNodeId" }}
{{- end }}
{{- if and (not $values.join) (eq (mod $values.nodes 2) 0) }}
{{- fail (printf "nodes=%v tolerates no more failures than one node fewer: set an odd number" $values.nodes) }}
{{- end }}
{{- /* Without this, the nodes would refuse to start, and the release could not be corrected. */}}
{{- if and $values.cluster.homes (not $values.join) }}
{{- range $regions | default (list (dict "name" $values.region)) }}
{{- if not (or .witness (has .name $values.cluster.homes)) }}
{{- fail (printf "cluster.homes lacks the region %s: add it" .name) }}
{{- end }}
{{- end }}
{{- end }}

{{- if $regions }}
{{- $names := list }}
{{- $ids := list }}
{{- $witnesses := 0 }}
{{- range $region := $regions }}
{{- $names = append $names $region.name }}
{{- if $region.witness }}{{ $witnesses = add1 $witnesses }}{{ end }}
{{- range until (ternary 1 (int $values.nodes) (default false $region.witness)) }}
{{- $ids = append $ids (add $region.firstNodeId .) }}
{{- end }}
{{- end }}
{{- if not (has $values.region $names) }}
{{- fail (printf "region=%s, and cluster.regions has %s: set one of these" $values.region (join ", " $names)) }}
{{- end }}
{{- if or (ne (len $ids) (len (uniq $ids))) (ne (len $names) (len (uniq $names))) }}
{{- fail (printf "cluster.regions has the names %v and the node numbers %v: none may occur twice" $names $ids) }}
{{- end }}
{{- if or (lt (len $regions) 3) (gt $witnesses 1) (and $witnesses (gt (len $regions) 3)) }}
{{- fail "cluster.regions needs three regions or more, or two and a witness; omit it for one region" }}
{{- end }}
{{- if gt (len $ids) 9 }}
{{- fail (printf "a cluster is created with at most 9 nodes, and cluster.regions has %d: add the others later, with join" (len $ids)) }}
{{- end }}
{{- if and $values.networkPolicy.enabled (not $values.networkPolicy.peers) }}
{{- fail "the NetworkPolicy would keep the other regions out: set networkPolicy.peers" }}
{{- end }}
{{- end }}

{{- if and $values.podMonitor.enabled $values.networkPolicy.enabled (not $values.networkPolicy.monitoring) }}
{{- fail "the NetworkPolicy would keep Prometheus out: set networkPolicy.monitoring" }}
{{- end }}

{{- if and $values.insecure (ne (dig "type" "ClusterIP" ($values.service | default dict)) "ClusterIP") }}
{{- fail "service.type would offer the store outside Kubernetes to callers that are not authenticated: omit it, or insecure" }}
{{- end }}

{{- with $values.gateway }}
{{- if .enabled }}
{{- if not .config }}
{{- fail "set gateway.config to TOML with at least one [[route]]" }}
{{- end }}
{{- $account := dig "pod" "serviceAccountName" $values.pod.serviceAccountName . }}
{{- if and .tokenAudience (or .tokenSecret (not $values.issuers) (not $account)) }}
{{- fail "gateway.tokenAudience replaces gateway.tokenSecret, and needs issuers and pod.serviceAccountName" }}
{{- end }}
{{- if not (or .tokenSecret .tokenAudience $values.insecure) }}
{{- fail "set gateway.tokenSecret to a Secret with a token of the role service, or set gateway.tokenAudience" }}
{{- end }}
{{- if not (or .tlsSecret .insecure $values.insecure) }}
{{- fail "set gateway.tlsSecret to a Secret with tls.crt and tls.key, or gateway.insecure=true if an ingress or a mesh provides TLS" }}
{{- end }}
{{- end }}
{{- end }}

{{- with $values.backup }}
{{- if .enabled }}
{{- if eq (not .claimName) (not .url) }}
{{- fail "set backup.claimName to a PersistentVolumeClaim for the backups, or else backup.url to a bucket" }}
{{- end }}
{{- if not (or .tokenSecret $values.insecure) }}
{{- fail "set backup.tokenSecret to a Secret with a token of the role backup" }}
{{- end }}
{{- $hasRootKey := or $values.rootKeySecret $values.settings.root_key_command }}
{{- range $values.pod.env }}
{{- if has .name (list "HOLDFAST_ROOT_KEY_FILE" "HOLDFAST_ROOT_KEY_COMMAND") }}{{ $hasRootKey = true }}{{ end }}
{{- end }}
{{- if and .url (not (or $hasRootKey $values.insecure)) }}
{{- fail "backup.url would get all responses and the key that signs tokens unencrypted: set rootKeySecret (docs/guides/deploy/kubernetes.md), or insecure=true for a trial" }}
{{- end }}
{{- end }}
{{- end }}

{{- /* `lookup` finds nothing in `helm template`. The API server then refuses the change: see volumeClaimTemplates. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $installed := dig "metadata" "annotations" "holdfast/shape" "" (first .spec.volumeClaimTemplates) }}
{{- $wanted := include "holdfast.shape" $ }}
{{- if ne $installed $wanted }}
{{- fail (printf "the release has %s, and cannot change to %s: keep these values. Nodes are added as another release, with join (docs/guides/deploy/kubernetes.md)" $installed $wanted) }}
{{- end }}
{{- /* Helm creates the admission policy after it has changed the StatefulSet, which is too late for the first pod. */}}
{{- $ready := dig "status" "readyReplicas" 0 . }}
{{- if not (or $values.manualUpdates .spec.updateStrategy.rollingUpdate (eq (int $ready) (int .spec.replicas))) }}
{{- fail (printf "%v of %v nodes are ready, and no admission policy keeps this upgrade from stopping another one: wait for all, or set manualUpdates=true" $ready .spec.replicas) }}
{{- end }}
{{- end }}
