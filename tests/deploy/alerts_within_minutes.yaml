# Run with: promtool test rules FILE
#
# Each test lists all alerts that fire, so it also shows that the others stay silent.

rule_files: [../../deploy/monitoring/prometheus-rules.yaml]
evaluation_interval: 1m
group_eval_order: [synod-cell, synod-replicas, synod-performance, synod-requests, synod-workers, synod-findings, synod-security]

tests:
  - name: a healthy cell is silent, also during a rolling restart
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="a"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="b"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="c"}', values: 1x10 0 1x29}
      - {series: 'synod_ready{job="synod", cell="prod", instance="c"}', values: 1x10 stale 0 1x28}
      - {series: 'synod_voter{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="c"}', values: 0x40}
      - {series: 'synod_info{job="synod", cell="prod", instance="a", cell_id="x"}', values: 1x40}
      - {series: 'synod_info{job="synod", cell="prod", instance="b", cell_id="x"}', values: 1x40}
      - {series: 'synod_read_only{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'synod_supported_level{job="synod", cell="prod", instance="a"}', values: 3x40}
      - {series: 'synod_feature_level{job="synod", cell="prod", instance="a"}', values: 3x40}
      - {series: 'synod_backup_last_timestamp_seconds{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_peer_lag_slots{job="synod", cell="prod", instance="a", peer="2"}', values: 2x40}
      - {series: 'synod_peer_silence_seconds{job="synod", cell="prod", instance="a", peer="2"}', values: 0.1x40}
      - {series: 'synod_state_age_seconds{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_applied_slot{job="synod", cell="prod", instance="a"}', values: 50000+1024x40}
      - {series: 'synod_digest_slot{job="synod", cell="prod", instance="a"}', values: 49152+1024x40}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="hand-over"}', values: 0+1x40}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="silence"}', values: 0x40}
      - {series: 'synod_stalls_total{job="synod", cell="prod", instance="a", what="loop"}', values: 2x40}
      - {series: 'synod_refusals_total{job="synod", cell="prod", instance="a", what="tls"}', values: 2x40}
      - {series: 'synod_certificate_expiry_timestamp_seconds{job="synod", cell="prod", instance="a"}', values: 31536000x40}
      - {series: 'synod_insecure{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'synod_plain_connections{job="synod", cell="prod", instance="a", of="clients"}', values: 0x40}
      - {series: 'up{job="node", instance="other"}', values: 0x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="0.01"}', values: 0+100x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="0.2"}', values: 0+100x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="0.15"}', values: 0+100x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="0.5"}', values: 0+100x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="0.01"}', values: 0+100x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="0.1"}', values: 0+100x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: &firing 'count by (alertname, cell, instance, peer) (ALERTS{alertstate="firing"})'
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 13m
        exp_samples: []
      - expr: *firing
        eval_time: 40m
        exp_samples: []

  - name: a healthy cell does not hide a cell whose replicas are all down
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_voters{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_voter{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="staging", instance="s"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="b"}', values: 0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodCellDown", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodReplicaDown", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodReplicaDown", cell="prod", instance="b"}', value: 1}

  - name: a replica is recognized without a cell label, and in a job with another name
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="a"}', values: 1x5 0x35}
      - {series: 'synod_ready{job="pods", instance="a"}', values: 1x5 stale}
      - {series: 'synod_info{job="pods", instance="a", cell_id="x"}', values: 1x5 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SynodCellDown"}', value: 1}
          - {labels: '{alertname="SynodReplicaDown", instance="a"}', value: 1}

  - name: the last replica of three has no leader
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="a"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'up{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_voters{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_voter{job="synod", cell="staging", instance="s"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="staging", instance="s"}', values: 0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodCellDown", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodNoSingleLeader", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodNoRedundancy", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodReplicaDown", cell="prod", instance="a"}', value: 1}

  - name: two voters of three have no redundancy, whatever an observer does
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="a"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="b"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="observer"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="observer"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="observer"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="observer"}', values: 3x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="observer"}', values: 0x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="observer"}', values: 0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodNoRedundancy", cell="prod"}', value: 1}

  - name: four voters of five have redundancy, and three have none
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="a"}', values: 5x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="b"}', values: 5x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'synod_leader{job="synod", cell="prod", instance="c"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="c"}', values: 5x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="c"}', values: 0x40}
      - {series: 'up{job="synod", cell="prod", instance="d"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="d"}', values: 1x20 stale}
      - {series: 'synod_leader{job="synod", cell="prod", instance="d"}', values: 0x40}
      - {series: 'synod_voters{job="synod", cell="prod", instance="d"}', values: 5x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="d"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="d"}', values: 0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="SynodNoRedundancy", cell="prod"}', value: 1}

  - name: full disks
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_read_only{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="a"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SynodCellReadOnly", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodReplicaNotVoting", cell="prod", instance="a"}', value: 1}

  - name: replicas that fall behind
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_peer_lag_slots{job="synod", cell="prod", instance="a", peer="2"}', values: 20000x40}
      - {series: 'synod_peer_silence_seconds{job="synod", cell="prod", instance="a", peer="3"}', values: 9x40}
      - {series: 'synod_state_age_seconds{job="synod", cell="prod", instance="a"}', values: 90x40}
      - {series: 'synod_applied_slot{job="synod", cell="prod", instance="a"}', values: 50000x40}
      - {series: 'synod_digest_slot{job="synod", cell="prod", instance="a"}', values: 1024x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SynodReplicaBehind", cell="prod", peer="2"}', value: 1}
          - {labels: '{alertname="SynodReplicaUnresponsive", cell="prod", peer="3"}', value: 1}
          - {labels: '{alertname="SynodEdgeSiteDisconnected", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodStateChecksStopped", cell="prod", instance="a"}', value: 1}

  - name: a slow machine
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="a"}', values: 1+1x40}
      - {series: 'synod_stalls_total{job="synod", cell="prod", instance="a", what="disk"}', values: 0+1x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="0.01"}', values: 0+0x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="0.2"}', values: 0+100x40}
      - {series: 'synod_sync_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="0.15"}', values: 0+0x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="0.5"}', values: 0+100x40}
      - {series: 'synod_heartbeat_gap_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="0.01"}', values: 0+0x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="0.1"}', values: 0+100x40}
      - {series: 'synod_loop_lag_seconds_bucket{job="synod", cell="prod", instance="a", le="+Inf"}', values: 0+100x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SynodFrequentElections", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodSlowDisk", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodLateHeartbeats", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodReplicaOverloaded", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodReplicaStalled", cell="prod", instance="a"}', value: 1}

  - name: security
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_certificate_expiry_timestamp_seconds{job="synod", cell="prod", instance="a"}', values: 864000x40}
      - {series: 'synod_insecure{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_refusals_total{job="synod", cell="prod", instance="a", what="tls"}', values: 0+1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SynodCertificateExpiring", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodInsecure", cell="prod", instance="a"}', value: 1}
          - {labels: '{alertname="SynodRejectedConnections", cell="prod", instance="a"}', value: 1}

  - name: one disk hangs
    interval: 1m
    input_series:
      - {series: 'synod_disk_waiting_seconds{job="synod", cell="prod", instance="a"}', values: 0+60x40}
      - {series: 'synod_disk_waiting_seconds{job="synod", cell="prod", instance="b"}', values: 2x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="SynodDiskHanging", cell="prod", instance="a"}', value: 1}

  - name: one disk is nearly full
    interval: 1m
    input_series:
      - {series: 'synod_disk_free_bytes{job="synod", cell="prod", instance="a"}', values: 1000000x40}
      - {series: 'synod_disk_free_min_bytes{job="synod", cell="prod", instance="a"}', values: 2000000x40}
      - {series: 'synod_disk_free_bytes{job="synod", cell="prod", instance="b"}', values: 3000000x40}
      - {series: 'synod_disk_free_min_bytes{job="synod", cell="prod", instance="b"}', values: 2000000x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="SynodDiskSpaceLow", cell="prod", instance="a"}', value: 1}

  - name: memory is low for one replica, is low only briefly for another, and has no limit for the third
    interval: 1m
    input_series:
      - {series: 'synod_memory_used_bytes{job="synod", cell="prod", instance="a"}', values: 800x40}
      - {series: 'synod_memory_catch_up_bytes{job="synod", cell="prod", instance="a"}', values: 0x40}
      - {series: 'synod_memory_limit_bytes{job="synod", cell="prod", instance="a"}', values: 1000x40}
      - {series: 'synod_memory_used_bytes{job="synod", cell="prod", instance="b"}', values: 790x13 950x1}
      - {series: 'synod_memory_catch_up_bytes{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'synod_memory_limit_bytes{job="synod", cell="prod", instance="b"}', values: 1000x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'up{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="c", id="memory-low", level="warning"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodMemoryLow", cell="prod", instance="a"}', value: 1}

  - name: one replica could not load a peer's snapshot without running low on memory
    interval: 1m
    input_series:
      - {series: 'synod_memory_used_bytes{job="synod", cell="prod", instance="a"}', values: 500x40}
      - {series: 'synod_memory_catch_up_bytes{job="synod", cell="prod", instance="a"}', values: 300x40}
      - {series: 'synod_memory_limit_bytes{job="synod", cell="prod", instance="a"}', values: 1000x40}
      - {series: 'synod_memory_used_bytes{job="synod", cell="prod", instance="b"}', values: 490x40}
      - {series: 'synod_memory_catch_up_bytes{job="synod", cell="prod", instance="b"}', values: 300x40}
      - {series: 'synod_memory_limit_bytes{job="synod", cell="prod", instance="b"}', values: 1000x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="c"}', values: 1x40}
      - {series: 'up{job="synod", cell="prod", instance="c"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodMemoryLow", cell="prod", instance="a"}', value: 1}

  - name: an instance in its own container is low on memory
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-memory-low", level="warning"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodFinding", cell="prod"}', value: 1}

  - name: stored calls fail and are overdue
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_calls_failing{job="synod", cell="prod", instance="a", service="shop"}', values: 2x40}
      - {series: 'synod_calls_overdue{job="synod", cell="prod", instance="a", service="shop"}', values: 2x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodCallsFailing", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodCallsOverdue", cell="prod"}', value: 1}

  - name: findings alert, unless they are notes, short, outdated, or have their own alert
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-store-failing", level="critical"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-not-running", level="warning"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="two-voters", level="note"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-stalled", level="warning"}', values: _x13 1x2}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="disk-low", level="warning"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="b", id="service-down", level="warning"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodCriticalFinding", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodFinding", cell="prod"}', value: 1}

  - name: state that grows alerts before it is half full, and steady state does not
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_state_usage_ratio{job="synod", cell="prod", instance="a", service="shop", of="responses"}', values: 0x16 0.16+0.16x5}
      - {series: 'synod_state_usage_ratio{job="synod", cell="prod", instance="a", service="shop", of="keys"}', values: 0.3+0.001x40}
      - {series: 'synod_state_usage_ratio{job="synod", cell="prod", instance="a", service="calm", of="responses"}', values: 0.4x40}
      - {series: 'synod_state_usage_ratio{job="synod", cell="prod", instance="a", service="calm", of="keys"}', values: 0.7x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="SynodKeysFillingUp", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodResponsesFillingUp", cell="prod"}', value: 1}

  - name: two cells have the same labels
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_info{job="synod", cell="prod", instance="a", cell_id="x"}', values: 1x40}
      - {series: 'synod_info{job="synod", cell="prod", instance="b", cell_id="y"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodCellsNotLabeled", cell="prod"}', value: 1}

  - name: one edge site is offline, and the other is cut off from only one replica
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_site_age_seconds{job="synod", cell="prod", instance="a", site="north"}', values: 5+60x40}
      - {series: 'synod_site_age_seconds{job="synod", cell="prod", instance="a", site="south"}', values: 5x40}
      - {series: 'synod_site_age_seconds{job="synod", cell="prod", instance="b", site="south"}', values: 900+60x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodEdgeSiteStale", cell="prod"}', value: 1}

  - name: no replica is scraped
    interval: 1m
    input_series:
      - {series: 'up{job="node", instance="other"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="SynodNotScraped"}', value: 1}

  - name: replicas do not multiply the requests, and neither does a process that is replaced
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="old", route="/a", outcome="ok"}', values: 90000+600x10 stale}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="new", route="/a", outcome="ok"}', values: _x10 0+600x30}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="other", route="/a", outcome="ok"}', values: 0+600x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="b", service="shop", process="old", route="/a", outcome="ok"}', values: 90000+600x10 stale}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="b", service="shop", process="new", route="/a", outcome="ok"}', values: _x10 0+600x30}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="b", service="shop", process="other", route="/a", outcome="ok"}', values: 0+600x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="c", service="shop", process="old", route="/a", outcome="ok"}', values: 90000+600x10 stale}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="c", service="shop", process="new", route="/a", outcome="ok"}', values: _x10 0+600x30}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="c", service="shop", process="other", route="/a", outcome="ok"}', values: 0+600x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="other", route="/a", outcome="client_error"}', values: 0+600x40}
      - {series: 'synod_route_restarts_total{job="synod", cell="prod", instance="a", service="shop", process="other", route="/a"}', values: 0+600x40}
    promql_expr_test:
      - expr: 'sum(synod:route_requests:rate5m{outcome="ok"}) <= bool 22'  # rate() extrapolates
        eval_time: 12m
        exp_samples: [{labels: '{}', value: 1}]
      - expr: 'round(sum(synod:route_requests:rate5m{outcome="ok"}))'
        eval_time: 25m
        exp_samples: [{labels: '{}', value: 20}]
      - expr: *firing
        eval_time: 25m
        exp_samples: []

  - name: a route refuses requests, is slow, and restarts
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a", outcome="ok"}', values: 0+60x40}
      - {series: 'synod_route_requests_total{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a", outcome="busy"}', values: 0+10x40}
      - {series: 'synod_route_restarts_total{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a"}', values: 0+100x40}
      - {series: 'synod_route_seconds_bucket{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a", le="2.5"}', values: 0+10x40}
      - {series: 'synod_route_seconds_bucket{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a", le="5.0"}', values: 0+70x40}
      - {series: 'synod_route_seconds_bucket{job="synod", cell="prod", instance="a", service="shop", process="p", route="/a", le="+Inf"}', values: 0+70x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SynodRouteErrors", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodRouteSlow", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodRouteRestarts", cell="prod"}', value: 1}

  - name: workers are missing while a caller sends a request now and then, and they return
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-worker-missing", level="critical", subject="system:docs"}', values: 1 stale _ 1 stale _ 1 stale _ 1 stale}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-worker-missing", level="warning", subject="system:docs"}', values: _ 1 1 stale 1 1 stale 1 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SynodNoWorkers", cell="prod"}', value: 1}
      - expr: *firing
        eval_time: 13m
        exp_samples: []

  - name: one worker fails everything, then all do, and then they are repaired
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-worker-failing", level="warning", subject="system:docs"}', values: 1x9 stale}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-worker-failing", level="critical", subject="system:docs"}', values: _x10 1x9 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="SynodWorkerFailing", cell="prod"}', value: 1}
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SynodWorkerFailing", cell="prod"}', value: 1}
          - {labels: '{alertname="SynodAllWorkersFailing", cell="prod"}', value: 1}
      - expr: *firing
        eval_time: 23m
        exp_samples: []

  - name: a burst of failures, and the old findings of a replica that is cut off, are silent
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-worker-failing", level="critical", subject="system:docs"}', values: 1 1 stale}
      - {series: 'synod_findings{job="synod", cell="prod", instance="b", id="service-worker-missing", level="critical", subject="system:docs"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: an operation fails, but bad input and locked keys are no failures
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_operation_requests_total{job="synod", cell="prod", instance="a", service="system:docs", process="p", operation="ingest", outcome="ok"}', values: 0+60x40}
      - {series: 'synod_operation_requests_total{job="synod", cell="prod", instance="a", service="system:docs", process="p", operation="ingest", outcome="error"}', values: 0+10x15 150x25}
      - {series: 'synod_operation_requests_total{job="synod", cell="prod", instance="a", service="system:docs", process="p", operation="ingest", outcome="client_error"}', values: 0+60x40}
      - {series: 'synod_operation_requests_total{job="synod", cell="prod", instance="a", service="system:docs", process="p", operation="ingest", outcome="busy"}', values: 0+20x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="SynodOperationErrors", cell="prod"}', value: 1}
      - expr: *firing
        eval_time: 30m
        exp_samples: []

  - name: an edge site that is cut off
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_state_age_seconds{job="synod", cell="prod", instance="b"}', values: 0+60x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="a"}', values: 1x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="b"}', values: 0x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SynodEdgeSiteDisconnected", cell="prod", instance="b"}', value: 1}

  - name: a voter with a full disk is no edge site
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_state_age_seconds{job="synod", cell="prod", instance="b"}', values: 0+60x40}
      - {series: 'synod_voter{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_abstaining{job="synod", cell="prod", instance="b"}', values: 1x40}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="SynodReplicaNotVoting", cell="prod", instance="b"}', value: 1}

  - name: four unplanned changes of the leader, and a planned one
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="a"}', values: 1x30 2 3 4 5 6x50}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="hand-over"}', values: 0x30 1x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="SynodFrequentElections", cell="prod"}', value: 1}

  - name: three changes of the leader are not more than three, however many replicas and reasons count them
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="a"}', values: 5x30 6 7 8x50}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="b"}', values: 0x20 1x9 2 3 4x50}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="hand-over"}', values: 0x90}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="silence"}', values: 0x30 1 2 3x50}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="stands down"}', values: 0x30 1 2 3x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: planned changes of the leader are silent
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="a"}', values: 1x30 2+1x7 9x50}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="a", reason="hand-over"}', values: 0x30 1 1 2 2 3 3 4x50}
      - {series: 'synod_elections_total{job="synod", cell="prod", instance="b", reason="hand-over"}', values: 0x31 1 1 2 2 3 3 4x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: a follower that keeps restarting does not change the leader
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_leader_changes_total{job="synod", cell="prod", instance="b"}', values: 1x30 0 1 0 1 0 1 0 1 0 1x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples: []

  - name: a critical finding alerts once, although each replica reports it
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="b"}', values: 1x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-down", level="critical", subject="shop"}', values: _x5 1x30}
      - {series: 'synod_findings{job="synod", cell="prod", instance="b", id="service-down", level="critical", subject="shop"}', values: _x5 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="SynodCriticalFinding", cell="prod"}', value: 1}

  - name: a critical finding is silent if it is brief, or if only a replica with old data reports it
    interval: 1m
    input_series:
      - {series: 'up{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="a"}', values: 1x90}
      - {series: 'synod_ready{job="synod", cell="prod", instance="b"}', values: 0x40}
      - {series: 'synod_findings{job="synod", cell="prod", instance="a", id="service-down", level="critical", subject="shop"}', values: _x5 1 stale}
      - {series: 'synod_findings{job="synod", cell="prod", instance="b", id="service-down", level="critical", subject="shop"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="SynodReplicaDown", cell="prod", instance="b"}', value: 1}
