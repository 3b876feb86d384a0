# Tests of alerts.yml: promtool test rules alerts_test.yml
#
# Two regions with the same partition numbers. `eu` has the nodes eu-1 and eu-2, `us` has us-1.

rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: one Prometheus for all regions, and the partition has no leader in one of them
    interval: 15s
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x80
      - series: holdfast_node_info{job="holdfast", instance="eu-2", cluster_id="pay", region="eu", node_id="2", version="1"}
        values: 1x80
      - series: holdfast_node_info{job="holdfast", instance="us-1", cluster_id="pay", region="us", node_id="3", version="1"}
        values: 1x80
      - series: holdfast_raft_role{job="holdfast", instance="eu-1", partition="0", role="leader"}
        values: 1x8 0x31
      - series: holdfast_raft_role{job="holdfast", instance="eu-2", partition="0", role="leader"}
        values: 0x40
      - series: holdfast_raft_role{job="holdfast", instance="us-1", partition="0", role="leader"}
        values: 1x80
      # 15 changes in ten minutes on each node: over the bound in the region of two nodes alone.
      - series: holdfast_raft_leader_changes_total{job="holdfast", instance="eu-1", partition="0"}
        values: 0+0.375x80
      - series: holdfast_raft_leader_changes_total{job="holdfast", instance="eu-2", partition="0"}
        values: 0+0.375x80
      - series: holdfast_raft_leader_changes_total{job="holdfast", instance="us-1", partition="0"}
        values: 0+0.375x80
      - series: holdfast_clock_held{job="holdfast", instance="eu-1", partition="0"}
        values: 0x40
      - series: holdfast_clock_held{job="holdfast", instance="us-1", partition="0"}
        values: 1x80
    alert_rule_test:
      - alertname: HoldfastNoLeader
        eval_time: 2m
        exp_alerts: []
      - alertname: HoldfastNoLeader
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay, region: eu, partition: "0" }
            exp_annotations:
              summary: partition 0 has no leader in region eu
              description: "Its keys get no outcome. Look for nodes that are down or cannot reach each other: `holdfast ctl status`."
              runbook_url: https://holdfast.example/docs/operations/unreachable-node.md
      - alertname: HoldfastLeaderChangesOften
        eval_time: 18m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, region: eu, partition: "0" }
            exp_annotations:
              summary: partition 0 changes its leader again and again in region eu
              description: Look for a slow disk (holdfast_log_sync_duration_seconds), a busy machine or a bad network.
              runbook_url: https://holdfast.example/docs/operations/slow-node.md
      - alertname: HoldfastClockHeld
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, region: us, partition: "0" }
            exp_annotations:
              summary: log time of partition 0 has stopped in region us
              description: "A clock is over an hour ahead, so records expire late: docs/operations/held-clock.md."
              runbook_url: https://holdfast.example/docs/operations/held-clock.md

  - name: one Prometheus in region us, while region eu holds the lease of its home
    interval: 15s
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="us-1", cluster_id="pay", region="us", node_id="3", version="1"}
        values: 1x40
      - series: holdfast_home_epoch{job="holdfast", instance="us-1", home="eu", partition="0"}
        values: 1x40
      - series: holdfast_home_acting{job="holdfast", instance="us-1", home="eu", partition="0", region="eu"}
        values: 1x40
      - series: holdfast_home_lease_over_seconds{job="holdfast", instance="us-1", home="eu", partition="0"}
        values: 0x20 15+15x19
    alert_rule_test:
      - alertname: HoldfastHomeWithoutLease
        eval_time: 5m
        exp_alerts: []
      # Region eu is lost, and its Prometheus with it.
      - alertname: HoldfastHomeWithoutLease
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay, home: eu, partition: "0" }
            exp_annotations:
              summary: home eu has no new keys in partition 0
              description: "No region holds its lease. Under manual failover an operator says who takes over: docs/operations/lost-region.md."
              runbook_url: https://holdfast.example/docs/operations/no-home-lease.md

  - name: one Prometheus for all regions, and a node that is cut off from the others
    interval: 15s
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x40
      - series: holdfast_node_info{job="holdfast", instance="us-1", cluster_id="pay", region="us", node_id="3", version="1"}
        values: 1x40
      - series: holdfast_home_lease_over_seconds{job="holdfast", instance="eu-1", home="eu", partition="0"}
        values: 0x40
      - series: holdfast_home_lease_over_seconds{job="holdfast", instance="us-1", home="eu", partition="0"}
        values: 0+15x40
    alert_rule_test:
      - alertname: HoldfastHomeWithoutLease
        eval_time: 8m
        exp_alerts: []

  - name: the pod of node 2 is pending and returns, that of node 3 restarts, and node 4 cannot be scraped
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x20
      - series: holdfast_node_info{job="holdfast", instance="eu-2", cluster_id="pay", region="eu", node_id="2", version="1"}
        values: 1x4 stale _x9 1x5
      - series: holdfast_node_info{job="holdfast", instance="eu-4", cluster_id="pay", region="eu", node_id="4", version="1"}
        values: 1x4 stale
      - series: up{job="holdfast", instance="eu-1"}
        values: 1x20
      - series: up{job="holdfast", instance="eu-2"}
        values: 1x4 stale _x9 1x5
      - series: up{job="holdfast", instance="eu-4"}
        values: 1x4 0x15
      - series: holdfast_peer_reachable{job="holdfast", instance="eu-1", peer="2"}
        values: 1x4 0x9 1x5
      - series: holdfast_peer_reachable{job="holdfast", instance="eu-1", peer="3"}
        values: 1x7 0x1 1x10
      - series: holdfast_peer_reachable{job="holdfast", instance="eu-1", peer="4"}
        values: 1x4 0x15
    alert_rule_test:
      - alertname: HoldfastNodeMissing
        eval_time: 9m
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay, region: eu, peer: "2" }
            exp_annotations:
              summary: no node of region eu reaches node 2
              description: Its pod may be pending, or it does not finish its start. One more failure may stop the region.
              runbook_url: https://holdfast.example/docs/operations/unreachable-node.md
      - { alertname: HoldfastRegionMissing, eval_time: 9m, exp_alerts: [] }
      - { alertname: HoldfastNodeMissing, eval_time: 16m, exp_alerts: [] }

  - name: all pods of region eu are pending, and region ap cannot be scraped
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x4 stale
      - series: holdfast_node_info{job="holdfast", instance="us-1", cluster_id="pay", region="us", node_id="2", version="1"}
        values: 1x20
      - series: holdfast_node_info{job="holdfast", instance="ap-1", cluster_id="pay", region="ap", node_id="3", version="1"}
        values: 1x4 stale
      - series: up{job="holdfast", instance="eu-1"}
        values: 1x4 stale
      - series: up{job="holdfast", instance="us-1"}
        values: 1x20
      - series: up{job="holdfast", instance="ap-1"}
        values: 1x4 0x15
    alert_rule_test:
      - alertname: HoldfastRegionMissing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay, region: eu }
            exp_annotations:
              summary: Prometheus finds no node of region eu
              description: All pods may be pending or deleted, or the discovery of targets fails. No other alert can fire for these nodes.
              runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

  - name: no pod has ever been a target
    alert_rule_test:
      - alertname: HoldfastRegionMissing
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast }
            exp_annotations:
              summary: Prometheus finds no node
              description: All pods may be pending or deleted, or the discovery of targets fails. No other alert can fire for these nodes.
              runbook_url: https://holdfast.example/docs/operations/unreachable-node.md

  - name: a token near its expiry that is then revoked, one that has expired, and a renewal that one node lacks
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x40
      - series: holdfast_node_info{job="holdfast", instance="eu-2", cluster_id="pay", region="eu", node_id="2", version="1"}
        values: 1x40
      - series: holdfast_access_token_remaining_seconds{job="holdfast", instance="eu-1", name="shop"}
        values: 1209600-60x24 stale
      - series: holdfast_access_token_remaining_seconds{job="holdfast", instance="eu-2", name="shop"}
        values: 1209600-60x24 stale
      - series: holdfast_access_token_remaining_seconds{job="holdfast", instance="eu-1", name="backup"}
        values: 600-60x24 stale
      - series: holdfast_access_token_remaining_seconds{job="holdfast", instance="eu-1", name="shop.example.com"}
        values: 7776000-60x40
      - series: holdfast_access_token_remaining_seconds{job="holdfast", instance="eu-2", name="shop.example.com"}
        values: 86400-60x40
    alert_rule_test:
      - alertname: HoldfastAccessTokenExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, name: shop }
            exp_annotations:
              summary: the token shop of cluster pay expires in 13 days
              description: Its callers are refused after its expiry. Give them a new token, and revoke this one.
              runbook_url: https://holdfast.example/docs/operations/certificates.md#a-token-expires
          - exp_labels: { severity: ticket, cluster_id: pay, name: backup }
            exp_annotations:
              summary: the token backup of cluster pay has expired
              description: Its callers are refused after its expiry. Give them a new token, and revoke this one.
              runbook_url: https://holdfast.example/docs/operations/certificates.md#a-token-expires
      - { alertname: HoldfastAccessTokenExpires, eval_time: 26m, exp_alerts: [] }

  - name: a certificate near its expiry, whose replacement does not fit at first
    interval: 1m
    input_series:
      - series: holdfast_tls_certificate_remaining_seconds{instance="eu-1", setting="tls_cert"}
        values: 1209600-60x30 7776000-60x10
      - series: holdfast_tls_certificate_remaining_seconds{instance="eu-1", setting="tls_client_ca"}
        values: 1296000-60x40
      - series: holdfast_tls_reload_failing{instance="eu-1", port="listen"}
        values: 0x19 1x10 0x10
    alert_rule_test:
      - alertname: HoldfastCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: eu-1, setting: tls_cert }
            exp_annotations:
              summary: a certificate in tls_cert of eu-1 expires in 13 days
              description: "New connections fail after that. Replace the file; no restart is needed: docs/reference/tls.md."
              runbook_url: https://holdfast.example/docs/operations/certificates.md#a-certificate-expires
      - alertname: HoldfastTlsFilesInvalid
        eval_time: 28m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: eu-1, port: listen }
            exp_annotations:
              summary: eu-1 cannot use the TLS files of listen
              description: "The previous ones stay in use, but the node would not start again. Its log has the reason."
              runbook_url: https://holdfast.example/docs/operations/certificates.md#the-files-cannot-be-used
      - alertname: HoldfastCertificateExpires
        eval_time: 35m
        exp_alerts: []

  - name: backups that one node makes and that then fail, and a cluster that never made one
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="pay-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x250
      - series: holdfast_backup_age_seconds{job="holdfast", instance="pay-1"}
        values: 0+60x229 0+60x20
      - series: holdfast_node_info{job="holdfast", instance="pay-2", cluster_id="pay", region="eu", node_id="2", version="1"}
        values: 1x250
      - series: holdfast_backup_age_seconds{job="holdfast", instance="pay-2"}
        values: Inf+0x250
      - series: holdfast_node_info{job="holdfast", instance="new-1", cluster_id="new", region="eu", node_id="1", version="1"}
        values: 1x250
      - series: holdfast_backup_age_seconds{job="holdfast", instance="new-1"}
        values: Inf+0x250
    alert_rule_test:
      - alertname: HoldfastBackupOld
        eval_time: 80m
        exp_alerts: []
      - alertname: HoldfastBackupOld
        eval_time: 220m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: new, region: eu }
            exp_annotations:
              summary: cluster new has no good backup
              description: A restore would lack everything since the last one. Read the output of the backup job.
              runbook_url: https://holdfast.example/docs/operations/old-backup.md
          - exp_labels: { severity: ticket, cluster_id: pay, region: eu }
            exp_annotations:
              summary: cluster pay has no good backup newer than 3h 40m 0s
              description: A restore would lack everything since the last one. Read the output of the backup job.
              runbook_url: https://holdfast.example/docs/operations/old-backup.md
      - alertname: HoldfastBackupOld
        eval_time: 235m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: new, region: eu }
            exp_annotations:
              summary: cluster new has no good backup
              description: A restore would lack everything since the last one. Read the output of the backup job.
              runbook_url: https://holdfast.example/docs/operations/old-backup.md

  - name: several regions, with scheduled backups that work, with some that never reach a node, and without any
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="good-1", cluster_id="good", region="eu", node_id="1", backups="scheduled"}
        values: 1x100
      - series: holdfast_node_info{job="holdfast", instance="good-2", cluster_id="good", region="eu", node_id="2", backups="scheduled"}
        values: 1x100
      - series: holdfast_backup_age_seconds{job="holdfast", instance="good-1"}
        values: 0+60x100
      - series: holdfast_node_info{job="holdfast", instance="pay-1", cluster_id="pay", region="eu", node_id="1", backups="scheduled"}
        values: 1x100
      - series: holdfast_node_info{job="holdfast", instance="pay-4", cluster_id="pay", region="us", node_id="4"}
        values: 1x100
    alert_rule_test:
      - alertname: HoldfastBackupOld
        eval_time: 95m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, region: eu }
            exp_annotations:
              summary: cluster pay has no good backup
              description: A restore would lack everything since the last one. Read the output of the backup job.
              runbook_url: https://holdfast.example/docs/operations/old-backup.md

  - name: held keys that nobody recovers, a client that reuses keys, and a tenant that fills its quota
    interval: 1m
    input_series:
      - series: holdfast_keys_held{job="holdfast", instance="pay-1", tenant="shop", endpoint="charge"}
        values: 2x35 stale
      - series: holdfast_keys_held{job="holdfast", instance="pay-2", tenant="shop", endpoint="charge"}
        values: 2x35 stale
      - series: holdfast_oldest_held_key_age_seconds{job="holdfast", instance="pay-1", tenant="shop", endpoint="charge"}
        values: 40x19 40+60x15 stale
      - series: holdfast_modified_replay_alarms_total{job="holdfast", instance="pay-1", tenant="shop", endpoint="charge"}
        values: 0x20 1x40
      - series: holdfast_reserves_total{job="holdfast", instance="pay-1", tenant="shop", endpoint="charge", outcome="other_caller"}
        values: 0x20 1x40
      - series: holdfast_tenant_keys{job="holdfast", instance="pay-1", tenant="shop"}
        values: 89x15 95x10 50x35
      - series: holdfast_tenant_max_keys{job="holdfast", instance="pay-1", tenant="shop"}
        values: 100x60
    alert_rule_test:
      - alertname: HoldfastOutcomesUnknown
        eval_time: 23m
        exp_alerts:
          - exp_labels: { severity: page, tenant: shop, endpoint: charge }
            exp_annotations:
              summary: "held keys on charge of shop: 2"
              description: Their requests may have run, and their retries are refused. Find out, and resolve them.
              runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md
      - alertname: HoldfastKeysReused
        eval_time: 23m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop, endpoint: charge }
            exp_annotations:
              summary: a client of shop reuses keys on charge
              description: It sends known keys with other requests, which get 409 and do not run.
              runbook_url: https://holdfast.example/docs/operations/reused-keys.md
      - alertname: HoldfastOtherCallers
        eval_time: 23m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop, endpoint: charge }
            exp_annotations:
              summary: requests on charge of shop are refused as another caller's
              description: They may be correct retries with renewed credentials. The nodes' logs name what has differed, and the remedy.
              runbook_url: https://holdfast.example/docs/operations/reused-keys.md
      - alertname: HoldfastQuotaNear
        eval_time: 23m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop }
            exp_annotations:
              summary: tenant shop uses 95% of its quota
              description: At 100% its new keys are refused.
              runbook_url: https://holdfast.example/docs/operations/quota.md
      - { alertname: HoldfastQuotaNear, eval_time: 15m, exp_alerts: [] }
      - { alertname: HoldfastOutcomesUnknown, eval_time: 19m, exp_alerts: [] }
      - { alertname: HoldfastOutcomesUnknown, eval_time: 45m, exp_alerts: [] }
      - { alertname: HoldfastKeysReused, eval_time: 45m, exp_alerts: [] }
      - { alertname: HoldfastOtherCallers, eval_time: 45m, exp_alerts: [] }

  - name: a short and a long pause, and events that wait for over an hour
    interval: 1m
    input_series:
      - series: holdfast_pauses{job="holdfast", instance="pay-1", tenant="shop", endpoint="hooks"}
        values: 1x3 stale _x5 2x20 stale
      - series: holdfast_events_kept{job="holdfast", instance="pay-1", tenant="shop", endpoint="hooks"}
        values: 3x70 stale
      - series: holdfast_oldest_kept_event_age_seconds{job="holdfast", instance="pay-1", tenant="shop", endpoint="hooks"}
        values: 0+60x70 stale
      - series: holdfast_sagas_unfinished{job="holdfast", instance="pay-1", tenant="shop", endpoint="orders"}
        values: 40x70 stale
      - series: holdfast_oldest_unfinished_saga_age_seconds{job="holdfast", instance="pay-1", tenant="shop", endpoint="orders"}
        values: 0+60x70 stale
    alert_rule_test:
      - { alertname: HoldfastWorkPaused, eval_time: 12m, exp_alerts: [] }
      - alertname: HoldfastWorkPaused
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop, endpoint: hooks }
            exp_annotations:
              summary: work on hooks of shop is paused
              description: Its attempts keep failing, so its jobs or webhooks wait. Remove the cause that the held keys show.
              runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md
      - { alertname: HoldfastEventsKept, eval_time: 59m, exp_alerts: [] }
      - alertname: HoldfastEventsKept
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop, endpoint: hooks }
            exp_annotations:
              summary: "events on hooks of shop that have not run: 3"
              description: Their sender may never deliver them again. Resolve their keys, and run `holdfast ctl key redeliver`.
              runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md
      - { alertname: HoldfastEventsKept, eval_time: 80m, exp_alerts: [] }
      - { alertname: HoldfastSagasUnfinished, eval_time: 59m, exp_alerts: [] }
      - alertname: HoldfastSagasUnfinished
        eval_time: 65m
        exp_alerts:
          - exp_labels: { severity: ticket, tenant: shop, endpoint: orders }
            exp_annotations:
              summary: "unfinished sagas on orders of shop: 40"
              description: Their work is done in part. Run a worker that recovers them, or resolve their keys.
              runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md
      - { alertname: HoldfastSagasUnfinished, eval_time: 80m, exp_alerts: [] }

  - name: a review that becomes overdue and is then signed, which one node does not learn
    interval: 1m
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="pay-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x120
      - series: holdfast_review_due_seconds{job="holdfast", instance="pay-1", review="policy"}
        values: 600-60x99 2678400-60x20
      - series: holdfast_review_due_seconds{job="holdfast", instance="pay-1", review="trend"}
        values: 86400-60x120
      - series: holdfast_node_info{job="holdfast", instance="pay-2", cluster_id="pay", region="us", node_id="2", version="1"}
        values: 1x120
      - series: holdfast_review_due_seconds{job="holdfast", instance="pay-2", review="policy"}
        values: 600-60x120
    alert_rule_test:
      - { alertname: HoldfastReviewOverdue, eval_time: 65m, exp_alerts: [] }
      - alertname: HoldfastReviewOverdue
        eval_time: 90m
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, review: policy }
            exp_annotations:
              summary: the policy review of cluster pay is overdue by 1h 20m 0s
              description: Calls are not affected. Hold the review, and sign it with `holdfast governance done`.
              runbook_url: https://holdfast.example/docs/operations/overdue-review.md
      - { alertname: HoldfastReviewOverdue, eval_time: 105m, exp_alerts: [] }

  - name: a new node that scrubs, and one that never does
    interval: 4m
    input_series:
      - series: holdfast_scrub_age_seconds{instance="eu-1"}
        values: Inf+0x179 0+240x140
      - series: holdfast_scrub_age_seconds{instance="eu-2"}
        values: Inf+0x320
    alert_rule_test:
      - { alertname: HoldfastScrubOverdue, eval_time: 11h, exp_alerts: [] }
      - alertname: HoldfastScrubOverdue
        eval_time: 21h
        exp_alerts:
          - exp_labels: { severity: ticket, instance: eu-2 }
            exp_annotations:
              summary: eu-2 has not scrubbed its files for 20 hours
              description: "Erased and expired responses will stay in its files for over 24 hours. Its log has the reason."
              runbook_url: https://holdfast.example/docs/operations/full-disk.md#a-scrub-is-overdue

  - name: one hazard before the first scrape, one later, and a node without any
    interval: 1m
    input_series:
      - series: holdfast_hazards_total{instance="eu-1", kind="outdated_node"}
        values: 1x100
      - series: holdfast_hazards_total{instance="eu-1", kind="broken_invariant"}
        values: 0x10 1x90
      - series: holdfast_hazards_total{instance="eu-2", kind="outdated_node"}
        values: 0x100
    alert_rule_test:
      - alertname: HoldfastOutdatedNode
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: eu-1, kind: outdated_node }
            exp_annotations:
              summary: eu-1 has met a node that was started on outdated data
              description: "Its log names that node. Keys that were granted from such data may have been executed twice."
              runbook_url: https://holdfast.example/docs/operations/outdated-data.md
      - { alertname: HoldfastOutdatedNode, eval_time: 90m, exp_alerts: [] }
      - alertname: HoldfastInvariantBroken
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: page, instance: eu-1, kind: broken_invariant }
            exp_annotations:
              summary: eu-1 has found a state that the rules exclude
              description: "A call has failed or a partition has stopped, to prevent a wrong answer. The log names the invariant."
              runbook_url: https://holdfast.example/docs/operations/stopped-partition.md#broken-invariants
      - { alertname: HoldfastInvariantBroken, eval_time: 90m, exp_alerts: [] }

  - name: findings of a node fire once they have lasted
    interval: 15s
    input_series:
      - series: holdfast_node_info{job="holdfast", instance="eu-1", cluster_id="pay", region="eu", node_id="1", version="1"}
        values: 1x80
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="new_keys_refused"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="no_redundancy"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="severity_differs"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="change_pending"}
        values: 0 1 1 0x77
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="policy_overridden"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="entries_lost"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="went_back"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="closed"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="not_encrypted"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="handshake_storm"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="disk_slow"}
        values: 0 1 1 0 1x76
      - series: holdfast_peer_slow{job="holdfast", instance="eu-1", peer="3"}
        values: 0 1 1 0 1x76
      - series: holdfast_findings{job="holdfast", instance="eu-1", kind="certificate_expired"}
        values: 0 1 1 0 1x76
    alert_rule_test:
      - eval_time: 30s
        alertname: HoldfastNewKeysRefused
      - eval_time: 17m
        alertname: HoldfastNewKeysRefused
        exp_alerts:
          - exp_labels: { severity: page, job: holdfast, instance: eu-1, kind: new_keys_refused }
            exp_annotations:
              summary: "new keys are refused at eu-1"
              description: "Their requests do not run. `holdfast ctl status` at that node names the cause."
              runbook_url: https://holdfast.example/docs/operations/health.md#new-keys-are-refused
      - eval_time: 30s
        alertname: HoldfastNoRedundancy
      - eval_time: 17m
        alertname: HoldfastNoRedundancy
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay }
            exp_annotations:
              summary: "one more loss would leave cluster pay without a majority"
              description: "`holdfast ctl status` names the nodes or links that are missing. Restart nothing else until they are back."
              runbook_url: https://holdfast.example/docs/operations/health.md#the-next-loss-would-stop-new-keys
      - eval_time: 30s
        alertname: HoldfastNotInForce
      - eval_time: 17m
        alertname: HoldfastNotInForce
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, kind: severity_differs }
            exp_annotations:
              summary: "cluster pay does not do what is configured: severity_differs"
              description: "Keys may be protected less than intended. `holdfast ctl status` names the nodes or homes."
              runbook_url: https://holdfast.example/docs/operations/health.md#something-is-configured-but-not-in-force
      - eval_time: 30s
        alertname: HoldfastPolicyOverridden
      - eval_time: 17m
        alertname: HoldfastPolicyOverridden
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "a policy of cluster pay does not hold the keys that it names"
              description: "After a failure their retries run again. `holdfast ctl status` names the policy and the route to add."
              runbook_url: https://holdfast.example/docs/operations/health.md#requests-miss-a-policy
      - eval_time: 30s
        alertname: HoldfastEntriesLost
      - eval_time: 17m
        alertname: HoldfastEntriesLost
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "cluster pay has forgotten committed entries"
              description: "Unknown keys are refused or flagged. `holdfast ctl status` names the node that still has them: keep its directory."
              runbook_url: https://holdfast.example/docs/operations/outdated-data.md#forgotten-entries
      - eval_time: 30s
        alertname: HoldfastClosed
      - eval_time: 17m
        alertname: HoldfastClosed
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "cluster pay was restored, and serves no caller yet"
              description: "Run `holdfast reconcile --seal`, and then `holdfast ctl accept-loss`."
              runbook_url: https://holdfast.example/docs/operations/restore.md
      - eval_time: 30s
        alertname: HoldfastWentBack
      - eval_time: 17m
        alertname: HoldfastWentBack
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "cluster pay may have lost data: a client has seen more of its log"
              description: "It was started on snapshots. `holdfast ctl status` names the stopped tenants and the next command."
              runbook_url: https://holdfast.example/docs/operations/outdated-data.md#the-whole-cluster-went-back
      - eval_time: 30s
        alertname: HoldfastNotEncrypted
      - eval_time: 17m
        alertname: HoldfastNotEncrypted
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "cluster pay stores responses unencrypted"
              description: "Its nodes do not have the same root key. `holdfast ctl status` names them."
              runbook_url: https://holdfast.example/docs/operations/health.md#something-is-configured-but-not-in-force
      - eval_time: 30s
        alertname: HoldfastHandshakeStorm
      - eval_time: 17m
        alertname: HoldfastHandshakeStorm
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay }
            exp_annotations:
              summary: "a node of cluster pay gets more TLS handshakes than it has time for"
              description: "A client that gets no connection may fail open. `holdfast ctl status` names the node."
              runbook_url: https://holdfast.example/docs/operations/slow-node.md
      - eval_time: 30s
        alertname: HoldfastDiskSlow
      - eval_time: 17m
        alertname: HoldfastDiskSlow
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay }
            exp_annotations:
              summary: "a disk of cluster pay is slow or hangs"
              description: "If another node fails, every new request waits for it. `holdfast ctl status` names the node."
              runbook_url: https://holdfast.example/docs/operations/slow-node.md
      - eval_time: 30s
        alertname: HoldfastNodeSlow
      - eval_time: 17m
        alertname: HoldfastNodeSlow
        exp_alerts:
          - exp_labels: { severity: ticket, cluster_id: pay, peer: "3" }
            exp_annotations:
              summary: "node 3 of cluster pay is much slower than the others"
              description: "They lead in its place. If one of them fails, every new request waits for it."
              runbook_url: https://holdfast.example/docs/operations/slow-node.md
      - eval_time: 30s
        alertname: HoldfastCertificateExpired
      - eval_time: 17m
        alertname: HoldfastCertificateExpired
        exp_alerts:
          - exp_labels: { severity: page, cluster_id: pay }
            exp_annotations:
              summary: "a certificate of cluster pay has expired"
              description: "New connections fail. `holdfast ctl status` on admin.sock names the nodes. Restart nothing until it is replaced."
              runbook_url: https://holdfast.example/docs/operations/certificates.md#a-certificate-expires

  - name: a contradicted verdict fires for an hour
    interval: 1m
    input_series:
      - series: holdfast_hazards_total{instance="eu-1", kind="contradicted_verdict"}
        values: 0 0 1x100
    alert_rule_test:
      - alertname: HoldfastVerdictContradicted
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: ticket, instance: eu-1, kind: contradicted_verdict }
            exp_annotations:
              summary: "a service has reported another outcome than an operator had recorded"
              description: "`holdfast ctl audit --action resolve-key` names the keys."
              runbook_url: https://holdfast.example/docs/operations/unknown-outcomes.md
      - { alertname: HoldfastVerdictContradicted, eval_time: 90m, exp_alerts: [] }
