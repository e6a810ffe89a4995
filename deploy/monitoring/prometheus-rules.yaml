# Alerts for synod cells. List this file under `rule_files` in the Prometheus config.
#
# A cell is the set of targets with the same `job` and `cell` labels. If one job scrapes several cells, give the targets of
# each cell a `cell` label. The rules work for any number of replicas. See "Monitoring" in the manual.

groups:
  - name: synod-cell
    rules:
      # A replica that is down exports nothing. It is recognized by the name of its job, or by its metrics of the last day.
      - record: synod:up
        expr: up{job=~".*synod.*"} or (up and on (job, instance) last_over_time(synod_info[1d]))
      - record: synod:voters
        expr: max by (job, cell) (synod_voters)
      - record: synod:healthy_voters
        expr: sum by (job, cell) (synod_voter * synod_ready * (1 - synod_abstaining))

      - alert: SynodCellDown
        expr: count by (job, cell) (synod:up) unless on (job, cell) synod_ready == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: No replica of the cell is serving.
          description: Run `synod doctor`. If it finds no fault, check that Prometheus can reach the replicas.
      - alert: SynodNoSingleLeader
        expr: sum by (job, cell) (synod_leader) != 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas of the cell report that they are the leader."
          description: Run `synod doctor`. A cell needs a majority of its voters to elect a leader.
      - alert: SynodCellReadOnly
        expr: max by (job, cell) (synod_read_only) == 1
        labels: {severity: critical}
        annotations:
          summary: The cell rejects writes, because a majority of its disks are full or hang.
          description: Run `synod doctor`, and free or repair the disks that it names. The cell then recovers automatically.
      - alert: SynodNoRedundancy
        expr: synod:healthy_voters < synod:voters and 2 * (synod:healthy_voters - 1) <= synod:voters
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: The cell has only {{ $value }} healthy voters, and cannot tolerate another failure.
          description: Do not restart a healthy replica. Run `synod doctor`, and repair or replace the others.
      - alert: SynodUpgradeUnfinished
        expr: min by (job, cell) (synod_supported_level) > max by (job, cell) (synod_feature_level)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The replicas support a higher feature level than the cell uses.
          description: Run `synod status`, and upgrade or remove the member that still has the old version.
      - alert: SynodBackupOld
        expr: time() - max by (job, cell) (synod_backup_last_timestamp_seconds > 0) > 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: The last backup of the cell is {{ $value | humanizeDuration }} old.
          description: Check the logs of the machines that run with `--backups`, or of the scheduled `synod backup`.
      - alert: SynodNoBackup
        expr: max by (job, cell) (synod_backup_last_timestamp_seconds) == 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: The cell has never been backed up.
          description: Schedule `synod backup`.

      - alert: SynodNotScraped
        expr: absent(synod:up)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Prometheus scrapes no replica of synod, so no other alert can fire.
          description: Add the replicas' HTTP ports to a scrape job.
      - alert: SynodCellsNotLabeled
        expr: count by (job, cell) (count by (job, cell, cell_id) (synod_info)) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} cells have the same labels, so a healthy cell can hide the failure of another."
          description: Give the targets of each cell their own `cell` label in the scrape config.

  - name: synod-replicas
    rules:
      # A replica whose data has diverged exits, so this covers that too.
      - alert: SynodReplicaDown
        expr: synod:up == 0 or synod_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is down or not serving.
          description: Run `synod doctor`, and read the last lines of the replica's log.
      - alert: SynodReplicaBehind
        expr: max by (job, cell, peer) (synod_peer_lag_slots) > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.peer }} is {{ $value }} slots behind the leader.
          description: Check the replica's disk, CPU and network.
      - alert: SynodReplicaUnresponsive
        expr: max by (job, cell, peer) (synod_peer_silence_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.peer }} is connected to the leader, but does not respond.
          description: Its process is frozen, or the network drops its packets.
      - alert: SynodReplicaNotVoting
        expr: synod_abstaining == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has stopped voting.
          description: Its disk is full, too slow or newly formatted. Run `synod doctor`.
      - alert: SynodDiskHanging
        expr: synod_disk_waiting_seconds > 10
        labels: {severity: warning}
        annotations:
          summary: The disk of replica {{ $labels.instance }} has finished no write for {{ $value | humanizeDuration }}.
          description: The replica cannot vote. Repair or replace the disk, and stop no other replica until then.
      - alert: SynodDiskSpaceLow
        expr: synod_disk_free_bytes < synod_disk_free_min_bytes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} has only {{ $value | humanize1024 }}B of free disk space.
          description: Delete files outside its data directory, or enlarge the file system, before it stops voting.
      - alert: SynodMemoryLow
        expr: (synod_memory_used_bytes + synod_memory_catch_up_bytes) / synod_memory_limit_bytes >= 0.8
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The container or unit of replica {{ $labels.instance }} needs {{ $value | humanizePercentage }} of its memory limit, if it must load a peer's snapshot.
          description: Raise the limit of every replica, before the kernel kills or stalls a process.
      # A voter with a full disk or without a majority reports its age too, and has its own alerts.
      - alert: SynodEdgeSiteDisconnected
        expr: synod_state_age_seconds > 60 unless on (job, cell, instance) synod_voter == 1
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} serves data that is up to {{ $value | humanizeDuration }} old.
          description: Check the network between this replica and the leader.
      - alert: SynodEdgeSiteStale
        expr: min by (job, cell, site) (synod_site_age_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The edge site {{ $labels.site }} is offline or behind.
          description: Run `synod doctor`, and check the site's machine and its link. The cell is not affected.
      - alert: SynodStateChecksStopped
        expr: synod_applied_slot - synod_digest_slot > 10000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} no longer compares checksums of its data with its peers.
          description: Check whether the replica is short of CPU time.

  - name: synod-performance
    rules:
      # Every running replica counts each change. The first leader that a replica sees after its start is no change.
      # Without rounding, the extrapolation of `increase` would make 3 changes more than 3.
      - record: synod:leader_changes:increase1h
        expr: round(max by (job, cell) (increase(clamp_min(synod_leader_changes_total - 1, 0)[1h:15s])))
      # Only the successor counts a planned hand-over. It may be scraped later than the others, hence the minute.
      - alert: SynodFrequentElections
        expr: >
          (
            synod:leader_changes:increase1h
            - round(sum by (job, cell) (increase(synod_elections_total{reason="hand-over"}[1h:15s])))
            or synod:leader_changes:increase1h
          ) > 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The cell had more than 3 unplanned changes of its leader in the last hour.
          description: Run `synod status --details`, and look for slow disks and stalls.
      - alert: SynodSlowDisk
        expr: histogram_quantile(0.99, rate(synod_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Disk syncs of replica {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile).
          description: Every write waits for a sync. Give the replica a faster disk, or one that it does not share.
      - alert: SynodLateHeartbeats
        expr: histogram_quantile(0.99, rate(synod_heartbeat_gap_seconds_bucket[5m])) > 0.3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The leader's heartbeats reach replica {{ $labels.instance }} almost late enough to trigger an election.
          description: Check the network and the leader's CPU. If you have raised timing.heartbeat_ms, raise this threshold.
      - alert: SynodReplicaOverloaded
        expr: histogram_quantile(0.99, rate(synod_loop_lag_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Replica {{ $labels.instance }} is short of CPU time.
          description: Give the replica a core of its own, or reduce the load.
      - alert: SynodReplicaStalled
        expr: increase(synod_stalls_total[15m]) > 0
        labels: {severity: info}
        annotations:
          summary: The {{ $labels.what }} of replica {{ $labels.instance }} has stalled.
          description: Longer stalls cause elections. Look for swapping, CPU limits and other users of the disk.

  - name: synod-calls
    rules:
      - alert: SynodCallsFailing
        expr: max by (job, cell, chroot, service) (synod_calls_failing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Service {{ $labels.service }} has {{ $value }} failing stored calls.
          description: Run `synod doctor`, or open the Calls tab of the dashboard.
      - alert: SynodCallsOverdue
        expr: max by (job, cell, chroot, service) (synod_calls_overdue) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Service {{ $labels.service }} has {{ $value }} overdue stored calls.
          description: Run `synod doctor`, or open the Calls tab of the dashboard.

  - name: synod-requests
    rules:
      # Every replica exports the counts of every process. So take the max over the replicas before a sum.
      - record: synod:route_requests:rate5m
        expr: >
          sum by (job, cell, chroot, service, method, route, outcome) (
            max by (job, cell, chroot, service, process, method, route, outcome) (rate(synod_route_requests_total[5m]))
          )
      - alert: SynodRouteErrors
        expr: >
          (sum by (job, cell, chroot, service, method, route) (synod:route_requests:rate5m{outcome=~"error|busy"}) > 3 / 300)
          / sum by (job, cell, chroot, service, method, route) (synod:route_requests:rate5m) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Over 5% of the requests to {{ $labels.method }} {{ $labels.route }} of {{ $labels.service }} get 5xx or 423.
          description: Run `synod services` and `synod doctor`, and read the service's log.
      - alert: SynodRouteSlow
        expr: >
          histogram_quantile(0.9, sum by (job, cell, chroot, service, method, route, le) (
            max by (job, cell, chroot, service, process, method, route, le) (rate(synod_route_seconds_bucket[5m]))
          )) > 2.5
        for: 15m
        labels: {severity: info}
        annotations:
          summary: Over 10% of the requests to {{ $labels.method }} {{ $labels.route }} of {{ $labels.service }} take more than 2.5 s.
          description: Run `synod services`, which shows whether they wait for a key.
      - alert: SynodRouteRestarts
        expr: >
          sum by (job, cell, chroot, service, method, route) (
            max by (job, cell, chroot, service, process, method, route) (rate(synod_route_restarts_total[5m]))
          ) > sum by (job, cell, chroot, service, method, route) (synod:route_requests:rate5m)
        for: 15m
        labels: {severity: info}
        annotations:
          summary: The handler of {{ $labels.method }} {{ $labels.route }} of {{ $labels.service }} runs more than twice for each request.
          description: Run `synod services`, which names the contended keys.

  - name: synod-workers
    rules:
      # These findings last for a minute after the last request, so one burst of requests raises no alert.
      - record: synod:worker_findings
        expr: >
          max by (job, cell, id, level, subject) (
            max_over_time(synod_findings{id=~"service-worker-missing|service-worker-failing"}[1m])
            and on (job, instance) synod_ready == 1
          )
      - alert: SynodNoWorkers
        expr: max by (job, cell, subject) (synod:worker_findings{id="service-worker-missing"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Callers of {{ $labels.subject }} find no worker, or none with their operation.
          description: Start the workers. `synod doctor` names the callers and the operations.
      - alert: SynodWorkerFailing
        expr: max by (job, cell, subject) (synod:worker_findings{id="service-worker-failing"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A worker of {{ $labels.subject }} fails every request for an operation.
          description: Run `synod doctor`, which names the worker and its exceptions. Repair or stop that worker.
      - alert: SynodAllWorkersFailing
        expr: max by (job, cell, subject) (synod:worker_findings{id="service-worker-failing", level="critical"})
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: All workers of {{ $labels.subject }} fail every request for an operation.
          description: Run `synod doctor`, which names the exceptions. If a release has caused this, roll it back.
      - record: synod:operation_requests:rate5m
        expr: >
          sum by (job, cell, chroot, service, operation, outcome) (
            max by (job, cell, chroot, service, process, operation, outcome) (rate(synod_operation_requests_total[5m]))
          )
      - alert: SynodOperationErrors
        expr: >
          (sum by (job, cell, chroot, service, operation) (synod:operation_requests:rate5m{outcome="error"}) > 3 / 300)
          / sum by (job, cell, chroot, service, operation) (synod:operation_requests:rate5m) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Over 5% of the requests for the operation {{ $labels.operation }} of {{ $labels.service }} fail.
          description: Run `synod services`, and read the callers' `HandlerFailed`, which has the traceback.

  - name: synod-findings
    rules:
      # The findings of `synod doctor`, except for those that have their own alert. A replica that is not ready has old
      # data. The minute of history bridges the gaps of an application that keeps crashing.
      - record: synod:findings
        expr: >
          max by (job, cell, id, level, subject) (
            max_over_time(synod_findings{id!~"majority-lost|no-leader|read-only|replica-down|disk-low|disk-hanging|memory-low|backup-old|state-calls-failing|state-calls-overdue|service-worker-missing|service-worker-failing"}[1m])
            and on (job, instance) synod_ready == 1
          )
      - alert: SynodCriticalFinding
        expr: synod:findings{level="critical"}
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The cell has the critical finding {{ $labels.id }} {{ $labels.subject }}."
          description: Run `synod doctor`, which says what to do.
      - alert: SynodFinding
        expr: synod:findings{level="warning"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cell has the finding {{ $labels.id }} {{ $labels.subject }}."
          description: Run `synod doctor`, which says what to do.
      - alert: SynodResponsesFillingUp
        expr: max by (job, cell, chroot, service) (predict_linear(synod_state_usage_ratio{of="responses"}[2m], 300)) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The stored responses of {{ $labels.service }} will reach their limit within minutes.
          description: Writes with an Idempotency-Key then fail. Raise the limit with `synod state`.
      - alert: SynodKeysFillingUp
        expr: >
          max by (job, cell, chroot, service) (
            predict_linear(synod_state_usage_ratio{of="keys"}[1h], 86400) > 1 and synod_state_usage_ratio > 0.25
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The state of {{ $labels.service }} will reach its limit within a day.
          description: Delete keys, or raise the limit with `synod state`.

  - name: synod-security
    rules:
      - alert: SynodCertificateExpiring
        expr: synod_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of replica {{ $labels.instance }} expires in less than two weeks, or has expired.
          description: Run `synod doctor`, which says how to renew it.
      - alert: SynodInsecure
        expr: synod_insecure == 1
        labels: {severity: warning}
        annotations:
          summary: Any machine that can reach replica {{ $labels.instance }} can read and change the cell.
          description: Enable TLS, and require a login.
      - alert: SynodPlaintextConnections
        expr: sum by (job, cell) (synod_plain_connections) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: The cell uses TLS, but still has {{ $value }} unencrypted connections.
          description: Move the remaining clients and peers to TLS, and remove accept_plain from the configs.
      - alert: SynodRejectedConnections
        expr: increase(synod_refusals_total[15m]) > 0
        labels: {severity: info}
        annotations:
          summary: Replica {{ $labels.instance }} has rejected connections ({{ $labels.what }}).
          description: The replica's log has the reason.
