# Prometheus alert rules. Where etcd has an equivalent alert, the threshold matches etcd's.
#
# Each cluster needs its own scrape job, with `sixbells` in the job name (see docs/monitoring.md).
# If the nodes are far apart, raise the thresholds for write and network latency.
#
# The admin endpoint exports latencies as histograms, while most application recorders export summaries.
# The rules support both.

groups:
  - name: sixbells
    rules:
      # Failing requests.

      - alert: SixbellsNoLeader
        expr: max by (job) (sixbells_raft_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader, so writes and linearizable reads are failing.
          description: No node of {{ $labels.job }} has seen a leader for a minute. The usual cause is quorum loss. Run `sixbells why`.
          runbook: docs/runbook.md#no-majority

      - alert: SixbellsTooFewMembers
        expr: sum by (job) (up{job=~".*sixbells.*"}) < (count by (job) (up{job=~".*sixbells.*"}) + 1) / 2
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: Fewer than a majority of the nodes are up.
          description: Prometheus can reach only {{ $value }} nodes of {{ $labels.job }}. The cluster needs a majority to accept writes.
          runbook: docs/runbook.md#no-majority

      - alert: SixbellsNotFormed
        # The term is 0 until the cluster's first election.
        expr: max by (job) (sixbells_raft_term) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The nodes are empty, and have not formed a cluster.
          description: Cluster {{ $labels.job }} has no data. If it ever had any, mount the volumes or restore a backup. Otherwise, check that all founders are running and have the same `peers`, and run `sixbells init`.
          runbook: docs/runbook.md#bootstrap-forbidden

      - alert: SixbellsWritesFail
        expr: |
          sum by (job) (rate(sixbells_raft_proposals_failed_total[5m]))
            / sum by (job) (rate(sixbells_raft_proposals_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: More than 1% of writes are failing.
          description: '{{ $value | humanizePercentage }} of writes to {{ $labels.job }} are failing.'
          runbook: docs/runbook.md#overload

      - alert: SixbellsManyWritesFail
        expr: |
          sum by (job) (rate(sixbells_raft_proposals_failed_total[5m]))
            / sum by (job) (rate(sixbells_raft_proposals_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: More than 5% of writes are failing.
          description: '{{ $value | humanizePercentage }} of writes to {{ $labels.job }} are failing.'
          runbook: docs/runbook.md#overload

      - alert: SixbellsOverloaded
        expr: sum by (job, instance, reason) (rate(sixbells_overloaded_total[5m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is overloaded and is rejecting requests.
          description: '{{ $labels.instance }} is rejecting {{ $value | humanize }} requests per second (reason "{{ $labels.reason }}").'
          runbook: docs/runbook.md#overload

      - alert: SixbellsRetryStorm
        # These are client-side metrics, so Prometheus must scrape the processes that use `Client`.
        expr: |
          sum by (job) (rate(sixbells_client_retries_total[5m]))
            / sum by (job) (rate(sixbells_client_requests_total[5m])) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The client retry rate is above 20%.
          description: '{{ $labels.job }} averages {{ $value | humanize }} retries per request, which adds load to the cluster.'
          runbook: docs/runbook.md#retry-storm

      # Unhealthy nodes. One more failure may cause quorum loss.

      - alert: SixbellsReplicaWaiting
        expr: max by (job) (sixbells_replica_waiting) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: An empty replica cannot heal without an operator.
          description: A replica of {{ $labels.job }} started without its data, and is waiting. A rollout may have a wrong data path. Run `sixbells why`.
          runbook: docs/runbook.md#replica-waiting

      - alert: SixbellsMemberDown
        expr: up{job=~".*sixbells.*"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is down.
          description: Prometheus has been unable to scrape {{ $labels.instance }} for 10 minutes.
          runbook: docs/runbook.md#member-down

      - alert: SixbellsCommandPanicked
        expr: increase(sixbells_command_panics_total[15m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A command has panicked.
          description: The log of {{ $labels.instance }} has the panic message. The command was refused, and has not changed the state.
          runbook: docs/runbook.md#apply-panicked

      - alert: SixbellsTimersPaused
        expr: sixbells_timers_paused == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Timers are paused, because `tick` panics or hangs.
          description: No lease of {{ $labels.job }} expires, and commands that read the time are refused. Run `sixbells why`.
          runbook: docs/runbook.md#timers-paused

      - alert: SixbellsLowMemory
        expr: sixbells_memory_low == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The state is outgrowing the memory limit.
          description: A snapshot may exceed the memory limit of {{ $labels.instance }}. All members hold the same state, so they would fail together.
          runbook: docs/runbook.md#low-memory

      - alert: SixbellsNodeStopped
        expr: sixbells_alive == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node has stopped after a fatal error, or its disk is hung.
          description: The process on {{ $labels.instance }} is running, but its liveness check is failing. Check its log or `/status` for the reason.
          runbook: docs/runbook.md#node-stopped

      - alert: SixbellsRestartsAgainAndAgain
        expr: changes(sixbells_start_time_seconds[15m]) >= 3
        labels: { severity: critical }
        annotations:
          summary: A node is restarting repeatedly.
          description: '{{ $labels.instance }} has restarted {{ $value }} times in 15 minutes. Check its log for the reason.'
          runbook: docs/runbook.md#node-stopped

      - alert: SixbellsMemberWithoutLeader
        expr: sixbells_raft_has_leader == 0 and on (job) max by (job) (sixbells_raft_has_leader) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node has lost contact with the leader.
          description: The cluster has a leader, but {{ $labels.instance }} is not in contact with it. Check the network in both directions.
          runbook: docs/runbook.md#broken-link

      - alert: SixbellsMemberNotReady
        expr: sixbells_ready == 0 and sixbells_raft_has_leader == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is not ready, although it has a leader.
          description: '{{ $labels.instance }} has not been ready for 10 minutes. Check its `/readyz` for the reason.'
          runbook: docs/runbook.md#member-behind

      - alert: SixbellsMemberBehind
        # By default, compaction retains 10,000 entries. A member further behind may need a snapshot.
        expr: sixbells_raft_replication_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is lagging behind the leader.
          description: Member {{ $labels.peer }} of {{ $labels.job }} is {{ $value }} log entries behind.
          runbook: docs/runbook.md#member-behind

      - alert: SixbellsElections
        # Count term changes rather than leader changes, to include elections without a winner.
        expr: max by (job) (changes(sixbells_raft_term[15m])) >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Leader elections are unusually frequent.
          description: '{{ $labels.job }} held {{ $value }} elections in 15 minutes. Writes stall during each election.'
          runbook: docs/runbook.md#election-storm

      # Eventual mode. Nodes accept writes during an outage, but those writes stay tentative.

      - alert: SixbellsNothingBecomesFinal
        expr: sixbells_eventual_promise_age_seconds > 300 and on (job, instance) sixbells_eventual_tentative_operations > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Writes are not becoming final because a member is unreachable.
          description: '{{ $labels.instance }} has not heard from member {{ $labels.peer }} for {{ $value | humanizeDuration }}.'
          runbook: docs/runbook.md#member-down

      - alert: SixbellsTooMuchIsTentative
        # By default, a node rejects writes at 100,000 (`Config::tentative_operations_max`).
        expr: sixbells_eventual_tentative_operations > 80000
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node is close to its limit of tentative operations, and will soon reject writes.
          description: '{{ $labels.instance }} has {{ $value }} tentative operations. Run `sixbells why` to find the unreachable member, then restart or remove that member.'
          runbook: docs/runbook.md#member-down

      - alert: SixbellsBranchNotReady
        expr: sixbells_ready == 0 and on (job, instance) sixbells_eventual_promise_age_seconds
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A node in eventual mode is not accepting writes.
          description: '{{ $labels.instance }} has not been ready for 10 minutes. Check its `/readyz` for the reason.'
          runbook: docs/runbook.md#node-stopped

      # Latency.

      - alert: SixbellsSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_log_sync_seconds_bucket[5m]))) > 0.5
            or max by (job, instance) (sixbells_log_sync_seconds{quantile="0.99"}) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A disk is slow.
          description: The p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsVerySlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_log_sync_seconds_bucket[5m]))) > 1
            or max by (job, instance) (sixbells_log_sync_seconds{quantile="0.99"}) > 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A disk is very slow.
          description: The p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(sixbells_raft_commit_duration_seconds_bucket[5m]))) > 0.25
            or max by (job) (sixbells_raft_commit_duration_seconds{quantile="0.99"}) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Writes are slow.
          description: The p99 write latency of {{ $labels.job }} is {{ $value | humanizeDuration }}. Check the disks first.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsSlowNetwork
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_rpc_duration_seconds_bucket{rpc="append"}[5m]))) > 0.15
            or max by (job, instance) (sixbells_rpc_duration_seconds{rpc="append", quantile="0.99"}) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Followers are responding slowly to the leader.
          description: >-
            The p99 latency of replication RPCs from {{ $labels.instance }} is {{ $value | humanizeDuration }}.
            This includes the follower's fsync, so resolve any slow-disk alert first.
          runbook: docs/runbook.md#slow-network

      # Disk space, warnings and TLS.

      - alert: SixbellsDiskFull
        # The log can need up to 1 GiB.
        expr: sixbells_disk_free_bytes < 1024 * 1024 * 1024
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A disk is almost full.
          description: '{{ $labels.instance }} has {{ $value | humanize1024 }}B of disk space left. The node will stop if it cannot write its log.'
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsDiskFills
        expr: predict_linear(sixbells_disk_free_bytes[4h], 4 * 60 * 60) < 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A disk will be full within four hours.
          description: Based on the last four hours, {{ $labels.instance }} will run out of disk space within four hours.
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsNoSnapshot
        # By default, a node takes a snapshot every 50,000 entries.
        expr: sixbells_raft_applied_index - sixbells_raft_snapshot_index > 200000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A node is not taking snapshots, so its log keeps growing.
          description: '{{ $labels.instance }} has applied {{ $value }} entries since its last snapshot.'
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsWarnings
        # Other alerts cover the warnings of a node that has no leader.
        expr: sixbells_warnings > 0 and sixbells_raft_has_leader == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node is reporting warnings.
          description: '{{ $labels.instance }} lists {{ $value }} warnings in `/status`. `sixbells why` names the next step for each.'
          runbook: docs/runbook.md#other

      - alert: SixbellsCallersRefused
        expr: sum by (job, instance) (rate(sixbells_connections_refused_total{reason="unproven"}[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Connections to a node are failing authentication.
          description: '{{ $labels.instance }} is rejecting {{ $value | humanize }} connections per second because of a wrong secret or certificate. Its log lists the callers.'
          runbook: docs/runbook.md#certificates

      - alert: SixbellsCertificateExpires
        # Keep this threshold below the remaining lifetime at which you normally renew certificates.
        expr: sixbells_certificate_expiry_time_seconds - time() < 6 * 60 * 60
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A certificate expires within six hours.
          description: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Renew it, or peers and clients will reject the node.
          runbook: docs/runbook.md#certificates

      # Backups. Only the scheduler knows whether a file was stored, so this alert needs kube-state-metrics,
      # or node_exporter with `--collector.systemd`. Without them, it never fires.

      - alert: SixbellsBackupTooOld
        # The schedule is hourly. A CronJob that has never succeeded counts from its creation.
        expr: |
          time() - max by (namespace, cronjob) (
            kube_cronjob_status_last_successful_time{cronjob="bank-backup"} or kube_cronjob_created{cronjob="bank-backup"}
          ) > 60 * 60
            or max by (instance) (time() - node_systemd_timer_last_trigger_seconds{name="sixbells-backup.timer"}) > 60 * 60
            or max by (instance) (node_systemd_unit_state{name="sixbells-backup.service", state=~"failed|activating"}) == 1
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: No backup has succeeded for three hours.
          description: Check the schedule and the log of the backup job in {{ or $labels.namespace $labels.instance }}.
          runbook: docs/recovery.md#schedule-backups
