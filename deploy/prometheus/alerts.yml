# Alerts that page an operator (`page`), or that can wait until working hours (`ticket`). docs/reference/metrics.md has the
# meaning of each metric.
#
# The host in `runbook_url` is a placeholder for the address at which your copy of the repository can be read:
#   sed 's|https://holdfast.example/|https://git.example.com/ops/holdfast/blob/main/|' alerts.yml > /etc/prometheus/holdfast-alerts.yml
#
# The rules are right for one Prometheus that scrapes all regions, and for one in each region. Partitions have the same numbers in every
# region and every cluster, so what is asked of one partition's group is grouped by region, which holdfast_node_info has.
# alerts_test.yml tests them: promtool test rules alerts_test.yml

groups:
  - name: holdfast
    rules:
      - alert: HoldfastNewKeysRefused
        expr: holdfast_findings{kind="new_keys_refused"} > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "new keys are refused at {{ $labels.instance }}"
          description: "Their requests do not run. `holdfast ctl status` at that node names the cause."
          runbook_url: https://holdfast.example/docs/operations/health.md#new-keys-are-refused

      - alert: HoldfastNoRedundancy
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="no_redundancy"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "one more loss would leave cluster {{ $labels.cluster_id }} without a majority"
          description: "`holdfast ctl status` names the nodes or links that are missing. Restart nothing else until they are back."
          runbook_url: https://holdfast.example/docs/operations/health.md#the-next-loss-would-stop-new-keys

      - alert: HoldfastNotInForce
        expr: >-
          max by (cluster_id, kind) (
            holdfast_findings{kind=~"severity_differs|change_pending"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "cluster {{ $labels.cluster_id }} does not do what is configured: {{ $labels.kind }}"
          description: "Keys may be protected less than intended. `holdfast ctl status` names the nodes or homes."
          runbook_url: https://holdfast.example/docs/operations/health.md#something-is-configured-but-not-in-force

      - alert: HoldfastPolicyOverridden
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="policy_overridden"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a policy of cluster {{ $labels.cluster_id }} does not hold the keys that it names"
          description: "After a failure their retries run again. `holdfast ctl status` names the policy and the route to add."
          runbook_url: https://holdfast.example/docs/operations/health.md#requests-miss-a-policy

      - alert: HoldfastEntriesLost
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="entries_lost"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "cluster {{ $labels.cluster_id }} has forgotten committed entries"
          description: "Unknown keys are refused or flagged. `holdfast ctl status` names the node that still has them: keep its directory."
          runbook_url: https://holdfast.example/docs/operations/outdated-data.md#forgotten-entries

      - alert: HoldfastClosed
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="closed"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "cluster {{ $labels.cluster_id }} was restored, and serves no caller yet"
          description: "Run `holdfast reconcile --seal`, and then `holdfast ctl accept-loss`."
          runbook_url: https://holdfast.example/docs/operations/restore.md

      - alert: HoldfastWentBack
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="went_back"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "cluster {{ $labels.cluster_id }} may have lost data: a client has seen more of its log"
          description: "It was started on snapshots. `holdfast ctl status` names the stopped tenants and the next command."
          runbook_url: https://holdfast.example/docs/operations/outdated-data.md#the-whole-cluster-went-back

      - alert: HoldfastNotEncrypted
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="not_encrypted"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "cluster {{ $labels.cluster_id }} stores responses unencrypted"
          description: "Its nodes do not have the same root key. `holdfast ctl status` names them."
          runbook_url: https://holdfast.example/docs/operations/health.md#something-is-configured-but-not-in-force

      - alert: HoldfastCertificateExpired
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="certificate_expired"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "a certificate of cluster {{ $labels.cluster_id }} has expired"
          description: "New connections fail. `holdfast ctl status` on admin.sock names the nodes. Restart nothing until it is replaced."
          runbook_url: https://holdfast.example/docs/operations/certificates.md#a-certificate-expires

      - alert: HoldfastNodeDown
        expr: up{job="holdfast"} == 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "A region goes on as long as a majority of its nodes runs. Start the node again: docs/operations/killed-node.md."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastNodeMissing
        # A pending pod is no target, so it has no `up`. Its peers still know it. The last line leaves a failed scrape to HoldfastNodeDown.
        expr: >-
          max by (cluster_id, region, peer) (
            holdfast_peer_reachable * on (job, instance) group_left (cluster_id, region) holdfast_node_info
          ) == 0
          unless on (cluster_id, peer)
          label_replace(last_over_time(holdfast_node_info[1d]) and on (job, instance) up == 0, "peer", "$1", "node_id", "(.*)")
        for: 3m
        labels:
          severity: page
        annotations:
          summary: "no node of region {{ $labels.region }} reaches node {{ $labels.peer }}"
          description: "Its pod may be pending, or it does not finish its start. One more failure may stop the region."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastRegionMissing
        # No peer is left to report it. A region is remembered for a day; after that, only the lack of all targets is noticed.
        expr: >-
          (
            group by (cluster_id, region) (last_over_time(holdfast_node_info[1d]))
            unless group by (cluster_id, region) (
              holdfast_node_info or last_over_time(holdfast_node_info[1d]) and on (job, instance) up == 0
            )
          )
          or on () absent(up{job="holdfast"})
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Prometheus finds no node{{ with $labels.region }} of region {{ . }}{{ end }}"
          description: "All pods may be pending or deleted, or the discovery of targets fails. No other alert can fire for these nodes."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastNoLeader
        # A partition that some node knows, and that none leads.
        expr: >-
          max by (cluster_id, region, partition) (
            holdfast_raft_role{role="leader"} * on (job, instance) group_left (cluster_id, region) holdfast_node_info
          ) == 0
        for: 15s
        labels:
          severity: page
        annotations:
          summary: "partition {{ $labels.partition }} has no leader in region {{ $labels.region }}"
          description: "Its keys get no outcome. Look for nodes that are down or cannot reach each other: `holdfast ctl status`."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastPartitionStopped
        expr: holdfast_partition_serving == 0
        labels:
          severity: page
        annotations:
          summary: "partition {{ $labels.partition }} has stopped on {{ $labels.instance }}"
          description: "It stays stopped until the node is started again. `holdfast ctl status` says why; see docs/operations."
          runbook_url: https://holdfast.example/docs/operations/stopped-partition.md

      - alert: HoldfastOutdatedNode
        expr: >-
          increase(holdfast_hazards_total{kind="outdated_node"}[1h]) > 0
          or holdfast_hazards_total{kind="outdated_node"} > 0 unless holdfast_hazards_total offset 1h
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has met a node that was started on outdated data"
          description: "Its log names that node. Keys that were granted from such data may have been executed twice."
          runbook_url: https://holdfast.example/docs/operations/outdated-data.md

      - alert: HoldfastVerdictContradicted
        expr: >-
          increase(holdfast_hazards_total{kind="contradicted_verdict"}[1h]) > 0
          or holdfast_hazards_total{kind="contradicted_verdict"} > 0 unless holdfast_hazards_total offset 1h
        labels:
          severity: ticket
        annotations:
          summary: "a service has reported another outcome than an operator had recorded"
          description: "`holdfast ctl audit --action resolve-key` names the keys."
          runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md

      - alert: HoldfastInvariantBroken
        expr: >-
          increase(holdfast_hazards_total{kind="broken_invariant"}[1h]) > 0
          or holdfast_hazards_total{kind="broken_invariant"} > 0 unless holdfast_hazards_total offset 1h
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has found a state that the rules exclude"
          description: "A call has failed or a partition has stopped, to prevent a wrong answer. The log names the invariant."
          runbook_url: https://holdfast.example/docs/operations/stopped-partition.md#broken-invariants

      - alert: HoldfastLeaderCutOff
        # It leads in name only: a majority last acknowledged it longer ago than an election takes.
        expr: holdfast_raft_quorum_ack_age_seconds > 5
        for: 15s
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} leads partition {{ $labels.partition }} without a majority"
          description: "The node does not reach the others. Check the network between the nodes' peer ports."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastLeaderChangesOften
        expr: >-
          sum by (cluster_id, region, partition) (
            increase(holdfast_raft_leader_changes_total[10m]) * on (job, instance) group_left (cluster_id, region) holdfast_node_info
          ) > 20
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "partition {{ $labels.partition }} changes its leader again and again in region {{ $labels.region }}"
          description: "Look for a slow disk (holdfast_log_sync_duration_seconds), a busy machine or a bad network."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastPeerUnreachable
        expr: holdfast_peer_reachable == 0
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} receives nothing from node {{ $labels.peer }}"
          description: "Check that the node runs, and the network between the nodes' peer ports."
          runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

      - alert: HoldfastDiskSlow
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="disk_slow"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "a disk of cluster {{ $labels.cluster_id }} is slow or hangs"
          description: "If another node fails, every new request waits for it. `holdfast ctl status` names the node."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastNodeSlow
        expr: >-
          max by (cluster_id, peer) (
            holdfast_peer_slow * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "node {{ $labels.peer }} of cluster {{ $labels.cluster_id }} is much slower than the others"
          description: "They lead in its place. If one of them fails, every new request waits for it."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastHandshakeStorm
        expr: >-
          max by (cluster_id) (
            holdfast_findings{kind="handshake_storm"} * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "a node of cluster {{ $labels.cluster_id }} gets more TLS handshakes than it has time for"
          description: "A client that gets no connection may fail open. `holdfast ctl status` names the node."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastReplicationLag
        expr: holdfast_raft_replication_lag_entries > 10000
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "node {{ $labels.peer }} lacks {{ $value }} entries of partition {{ $labels.partition }}"
          description: "Until it has caught up it does not count towards a majority in practice. Look at its disk and its network."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastDiskLow
        expr: holdfast_free_disk_bytes < 2 * holdfast_min_free_disk_bytes
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk left"
          description: "Under half of that it makes no new grants: docs/operations/full-disk.md."
          runbook_url: https://holdfast.example/docs/operations/full-disk.md

      - alert: HoldfastOverloaded
        expr: sum by (instance, limit) (rate(holdfast_overloads_total[5m])) > 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} refuses calls: {{ $labels.limit }} are as many as may be"
          description: "What it refuses was definitely not done. If that goes on: docs/reference/errors/overloaded.md."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastIndefiniteFailures
        expr: sum by (instance) (rate(holdfast_failures_total{definite="no"}[5m])) > 0.1
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} leaves callers without an outcome"
          description: "They keep their keys and retry: docs/reference/errors/outcome-indefinite.md. Look at the disk and the other nodes."
          runbook_url: https://holdfast.example/docs/operations/slow-node.md

      - alert: HoldfastClockHeld
        expr: >-
          max by (cluster_id, region, partition) (
            holdfast_clock_held * on (job, instance) group_left (cluster_id, region) holdfast_node_info
          ) == 1
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "log time of partition {{ $labels.partition }} has stopped in region {{ $labels.region }}"
          description: "A clock is over an hour ahead, so records expire late: docs/operations/held-clock.md."
          runbook_url: https://holdfast.example/docs/operations/held-clock.md

      - alert: HoldfastLabelsLimited
        expr: rate(holdfast_label_sets_limited_total[15m]) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.metric }} of {{ $labels.instance }} has no room for more label sets"
          description: "A client may send endpoints or versions that are different each time: docs/reference/metrics.md, Labels."
          runbook_url: https://holdfast.example/docs/operations/label-limit.md

      - alert: HoldfastHomeWithoutLease
        # Of several regions: none may grant the home's keys. Every node of every region knows when the last lease ran out, and the one that
        # knows of the latest lease is right.
        expr: >-
          min by (cluster_id, home, partition) (
            holdfast_home_lease_over_seconds * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "home {{ $labels.home }} has no new keys in partition {{ $labels.partition }}"
          description: "No region holds its lease. Under manual failover an operator says who takes over: docs/operations/lost-region.md."
          runbook_url: https://holdfast.example/docs/operations/no-home-lease.md

      - alert: HoldfastKeysInDoubt
        expr: max by (home, partition) (holdfast_epochs_in_doubt) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "keys of home {{ $labels.home }} are in doubt in partition {{ $labels.partition }}"
          description: "A region that is away may have granted them. Bring it back, or give it up: docs/operations/lost-region.md."
          runbook_url: https://holdfast.example/docs/operations/lost-region.md

      - alert: HoldfastRegionsBehind
        expr: max by (home, partition) (holdfast_unshipped_age_seconds) > 5
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "other regions lack changes of home {{ $labels.home }} that are {{ $value }} s old"
          description: "So much would be in doubt if its region were lost now; at the bound it grants no new keys. Look at the lines between regions: docs/guides/regions.md, Sizes."
          runbook_url: https://holdfast.example/docs/operations/regions-behind.md

      - alert: HoldfastConflictsOpen
        expr: max by (partition) (holdfast_open_conflicts) > 0
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $value }} executions of partition {{ $labels.partition }} have to be made up for"
          description: "They ran beside the answer of their key: docs/operations/conflicts.md."
          runbook_url: https://holdfast.example/docs/operations/conflicts.md

      # Lower the threshold if certificates are issued for less than a month.
      - alert: HoldfastCertificateExpires
        expr: floor(holdfast_tls_certificate_remaining_seconds / 86400) < 14
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "a certificate in {{ $labels.setting }} of {{ $labels.instance }} expires in {{ $value }} days"
          description: "New connections fail after that. Replace the file; no restart is needed: docs/reference/tls.md."
          runbook_url: https://holdfast.example/docs/operations/certificates.md#a-certificate-expires

      # Lower the threshold if tokens are issued for less than a month. The maximum, because a node that is behind may lack a renewal.
      - alert: HoldfastAccessTokenExpires
        expr: >-
          floor(max by (cluster_id, name) (
            holdfast_access_token_remaining_seconds * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) / 86400) < 14
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: >-
            the token {{ $labels.name }} of cluster {{ $labels.cluster_id }}
            {{ if lt $value 0.0 }}has expired{{ else }}expires in {{ $value }} days{{ end }}
          description: "Its callers are refused after its expiry. Give them a new token, and revoke this one."
          runbook_url: https://holdfast.example/docs/operations/certificates.md#a-token-expires

      - alert: HoldfastTlsFilesInvalid
        expr: holdfast_tls_reload_failing == 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} cannot use the TLS files of {{ $labels.port }}"
          description: "The previous ones stay in use, but the node would not start again. Its log has the reason."
          runbook_url: https://holdfast.example/docs/operations/certificates.md#the-files-cannot-be-used

      # For hourly backups. `for` gives a new cluster, whose age is +Inf, the time for its first one.
      # A multi-region cluster has the metric only once a job has called a node. The label `backups` covers a job that never gets that far.
      - alert: HoldfastBackupOld
        expr: >-
          min by (cluster_id, region) (
            holdfast_backup_age_seconds * on (job, instance) group_left (cluster_id, region) holdfast_node_info
            or holdfast_node_info{backups="scheduled"} * Inf
          ) > 2 * 3600
        for: 90m
        labels:
          severity: ticket
        annotations:
          summary: >-
            cluster {{ $labels.cluster_id }} has no good backup{{ if lt $value 1e12 }} newer than {{ $value | humanizeDuration }}{{ end }}
          description: "A restore would lack everything since the last one. Read the output of the backup job."
          runbook_url: https://holdfast.example/docs/operations/old-backup.md

      - alert: HoldfastOutcomesUnknown
        # Every node reports all held keys. Those that a worker recovers within a minute page nobody.
        expr: >-
          max by (tenant, endpoint) (holdfast_keys_held)
          and max by (tenant, endpoint) (holdfast_oldest_held_key_age_seconds) > 60
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "held keys on {{ $labels.endpoint }} of {{ $labels.tenant }}: {{ $value }}"
          description: "Their requests may have run, and their retries are refused. Find out, and resolve them."
          runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md

      - alert: HoldfastWorkPaused
        # A few bad messages pause their queue for seconds.
        expr: max by (tenant, endpoint) (holdfast_pauses) > 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "work on {{ $labels.endpoint }} of {{ $labels.tenant }} is paused"
          description: "Its attempts keep failing, so its jobs or webhooks wait. Remove the cause that the held keys show."
          runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md

      - alert: HoldfastEventsKept
        # Its sender usually delivers a younger event again by itself.
        expr: >-
          max by (tenant, endpoint) (holdfast_events_kept)
          and max by (tenant, endpoint) (holdfast_oldest_kept_event_age_seconds) > 3600
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "events on {{ $labels.endpoint }} of {{ $labels.tenant }} that have not run: {{ $value }}"
          description: "Their sender may never deliver them again. Resolve their keys, and run `holdfast ctl key redeliver`."
          runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md

      - alert: HoldfastSagasUnfinished
        expr: >-
          max by (tenant, endpoint) (holdfast_sagas_unfinished)
          and max by (tenant, endpoint) (holdfast_oldest_unfinished_saga_age_seconds) > 3600
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "unfinished sagas on {{ $labels.endpoint }} of {{ $labels.tenant }}: {{ $value }}"
          description: Their work is done in part. Run a worker that recovers them, or resolve their keys.
          runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md

      - alert: HoldfastKeysReused
        expr: sum by (tenant, endpoint) (increase(holdfast_modified_replay_alarms_total[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "a client of {{ $labels.tenant }} reuses keys on {{ $labels.endpoint }}"
          description: "It sends known keys with other requests, which get 409 and do not run."
          runbook_url: https://holdfast.example/docs/operations/reused-keys.md

      - alert: HoldfastOtherCallers
        expr: sum by (tenant, endpoint) (increase(holdfast_reserves_total{outcome="other_caller"}[15m])) > 0
        labels:
          severity: ticket
        annotations:
          summary: "requests on {{ $labels.endpoint }} of {{ $labels.tenant }} are refused as another caller's"
          description: "They may be correct retries with renewed credentials. The nodes' logs name what has differed, and the remedy."
          runbook_url: https://holdfast.example/docs/operations/reused-keys.md

      - alert: HoldfastQuotaNear
        expr: >-
          max by (tenant) (
            holdfast_tenant_keys / holdfast_tenant_max_keys >= 0.9 or holdfast_tenant_bytes / holdfast_tenant_max_bytes >= 0.9
          )
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its quota"
          description: "At 100% its new keys are refused."
          runbook_url: https://holdfast.example/docs/operations/quota.md

      # The maximum, because a node that is behind, or in a region that was added later, may lack the last review.
      - alert: HoldfastReviewOverdue
        expr: >-
          -max by (cluster_id, review) (
            holdfast_review_due_seconds * on (job, instance) group_left (cluster_id) holdfast_node_info
          ) > 0
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "the {{ $labels.review }} review of cluster {{ $labels.cluster_id }} is overdue by {{ $value | humanizeDuration }}"
          description: "Calls are not affected. Hold the review, and sign it with `holdfast governance done`."
          runbook_url: https://holdfast.example/docs/operations/overdue-review.md

      # The offset gives a new node, whose age is +Inf, the time for its first scrub.
      - alert: HoldfastScrubOverdue
        expr: holdfast_scrub_age_seconds > 20 * 3600 and holdfast_scrub_age_seconds offset 20h
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not scrubbed its files for 20 hours"
          description: "Erased and expired responses will stay in its files for over 24 hours. Its log has the reason."
          runbook_url: https://holdfast.example/docs/operations/full-disk.md#a-scrub-is-overdue
