# Alerts for Prometheus. Thresholds are those of etcd's alerts where both have the same alert.
#
# Each cluster needs a scrape job of its own, with `sixbells` in its name. docs/deploy.md has one.
# If the machines are far apart, raise the limits for writes and for the network.
#
# Latencies are histograms at the node's own `/metrics`, and with most recorders of a service summaries. The alerts take both.

groups:
  - name: sixbells
    rules:
      # Writes fail.

      - alert: SixbellsNoLeader
        expr: max by (job) (sixbells_raft_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No node leads, so all writes and reads fail.
          description: No node of {{ $labels.job }} has known a leader for a minute. Usually, too few nodes reach each other.
          runbook: docs/runbook.md#no-majority

      - alert: SixbellsTooFewMembers
        expr: sum by (job) (up{job=~".*sixbells.*"}) < (count by (job) (up{job=~".*sixbells.*"}) + 1) / 2
        for: 3m
        labels: { severity: critical }
        annotations:
          summary: Fewer than a majority of the nodes answer.
          description: Only {{ $value }} nodes of {{ $labels.job }} answer Prometheus. Without a majority, nothing is written.
          runbook: docs/runbook.md#no-majority

      - alert: SixbellsNotFormed
        # A cluster that has formed has held an election, and so its term is at least 1.
        expr: max by (job) (sixbells_raft_term) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The new cluster does not form.
          description: The nodes of {{ $labels.job }} run, but one of the first members is missing, or their peers differ.
          runbook: docs/runbook.md#peers-differ

      - alert: SixbellsWritesFail
        expr: |
          sum by (job) (rate(sixbells_raft_proposals_failed_total[5m]))
            / sum by (job) (rate(sixbells_raft_proposals_total[5m])) > 0.01
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: More than 1 % of the writes fail.
          description: '{{ $value | humanizePercentage }} of the writes to {{ $labels.job }} fail.'
          runbook: docs/runbook.md#overload

      - alert: SixbellsManyWritesFail
        expr: |
          sum by (job) (rate(sixbells_raft_proposals_failed_total[5m]))
            / sum by (job) (rate(sixbells_raft_proposals_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: More than 5 % of the writes fail.
          description: '{{ $value | humanizePercentage }} of the writes to {{ $labels.job }} fail.'
          runbook: docs/runbook.md#overload

      - alert: SixbellsOverloaded
        expr: sum by (job, instance, reason) (rate(sixbells_overloaded_total[5m])) > 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node refuses requests, because it has too many.
          description: '{{ $labels.instance }} refuses {{ $value | humanize }} requests a second. The reason is "{{ $labels.reason }}".'
          runbook: docs/runbook.md#overload

      - alert: SixbellsRetryStorm
        # Only clients count this, so Prometheus has to scrape the programs that use `Client`.
        expr: |
          sum by (job) (rate(sixbells_client_retries_total[5m]))
            / sum by (job) (rate(sixbells_client_requests_total[5m])) > 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Clients repeat more than 20 % of their requests.
          description: 'For each request, {{ $labels.job }} makes {{ $value | humanize }} further attempts. They add to the load.'
          runbook: docs/runbook.md#retry-storm

      # A node is missing, or of no use. The next failure may take the majority.

      - alert: SixbellsMemberDown
        expr: up{job=~".*sixbells.*"} == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node does not answer.
          description: '{{ $labels.instance }} has not answered Prometheus for 10 minutes.'
          runbook: docs/runbook.md#member-down

      - alert: SixbellsNodeStopped
        expr: sixbells_alive == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node has stopped because of a fault.
          description: The process of {{ $labels.instance }} runs, but its node has stopped, or its disk hangs. Its log and `/status` have the reason.
          runbook: docs/runbook.md#node-stopped

      - alert: SixbellsRestartsAgainAndAgain
        expr: changes(sixbells_start_time_seconds[15m]) >= 3
        labels: { severity: critical }
        annotations:
          summary: A node stops again after each restart.
          description: '{{ $labels.instance }} has started {{ $value }} times in 15 minutes. Its log says why it stopped.'
          runbook: docs/runbook.md#node-stopped

      - alert: SixbellsMemberWithoutLeader
        expr: sixbells_raft_has_leader == 0 and on (job) max by (job) (sixbells_raft_has_leader) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node does not hear the leader, but others do.
          description: Prometheus reaches {{ $labels.instance }}, but the leader does not, or only in one direction.
          runbook: docs/runbook.md#broken-link

      - alert: SixbellsMemberNotReady
        expr: sixbells_ready == 0 and sixbells_raft_has_leader == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node knows the leader, but is not ready.
          description: '{{ $labels.instance }} has not been ready for 10 minutes. Its `/readyz` says why.'
          runbook: docs/runbook.md#member-behind

      - alert: SixbellsMemberBehind
        # The log keeps 10,000 entries that are in a snapshot. A member that lacks more may need the whole snapshot.
        expr: sixbells_raft_replication_lag_entries > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node does not keep up with the leader.
          description: Member {{ $labels.peer }} of {{ $labels.job }} lacks {{ $value }} entries.
          runbook: docs/runbook.md#member-behind

      - alert: SixbellsElections
        # Terms, not changes of the leader: an election that no member wins counts too.
        expr: max by (job) (changes(sixbells_raft_term[15m])) >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: There are many elections.
          description: '{{ $labels.job }} held {{ $value }} elections in 15 minutes. Writes wait during each.'
          runbook: docs/runbook.md#election-storm

      # Eventual mode. Every node accepts writes, so the trouble is that nothing becomes final.

      - alert: SixbellsNothingBecomesFinal
        expr: sixbells_eventual_promise_age_seconds > 300 and on (job, instance) sixbells_eventual_tentative_operations > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Answers do not become final, because a member is not heard.
          description: '{{ $labels.instance }} has waited for member {{ $labels.peer }} for {{ $value | humanizeDuration }}.'
          runbook: docs/runbook.md#member-down

      - alert: SixbellsTooMuchIsTentative
        # At 100,000, the node refuses writes.
        expr: sixbells_eventual_tentative_operations > 80000
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node will soon refuse writes, because too much is not final.
          description: '{{ $labels.instance }} has {{ $value }} operations that are not final. Bring back the member that it waits for, or remove it.'
          runbook: docs/runbook.md#member-down

      - alert: SixbellsBranchNotReady
        expr: sixbells_ready == 0 and on (job, instance) sixbells_eventual_promise_age_seconds
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A node accepts no writes.
          description: '{{ $labels.instance }} has not been ready for 10 minutes. Its `/readyz` says why.'
          runbook: docs/runbook.md#node-stopped

      # Something is slow.

      - alert: SixbellsSlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_log_sync_seconds_bucket[5m]))) > 0.5
            or max by (job, instance) (sixbells_log_sync_seconds{quantile="0.99"}) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A disk is slow.
          description: On {{ $labels.instance }}, one sync in a hundred takes {{ $value | humanizeDuration }} or longer.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsVerySlowDisk
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_log_sync_seconds_bucket[5m]))) > 1
            or max by (job, instance) (sixbells_log_sync_seconds{quantile="0.99"}) > 1
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A disk is very slow.
          description: On {{ $labels.instance }}, one sync in a hundred takes {{ $value | humanizeDuration }} or longer.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsSlowWrites
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(sixbells_raft_commit_duration_seconds_bucket[5m]))) > 0.25
            or max by (job) (sixbells_raft_commit_duration_seconds{quantile="0.99"}) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Writes are slow.
          description: One write in a hundred to {{ $labels.job }} takes {{ $value | humanizeDuration }} or longer. Look at the disks first.
          runbook: docs/runbook.md#slow-disk

      - alert: SixbellsSlowNetwork
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(sixbells_rpc_duration_seconds_bucket{rpc="append"}[5m]))) > 0.15
            or max by (job, instance) (sixbells_rpc_duration_seconds{rpc="append", quantile="0.99"}) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The other nodes answer the leader slowly.
          description: >-
            One answer in a hundred to {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer. This includes a sync:
            if a disk is slow too, begin there.
          runbook: docs/runbook.md#slow-network

      # Something will run out, or is refused.

      - alert: SixbellsDiskFull
        # The log may need this much. When the disk is full, the node stops.
        expr: sixbells_disk_free_bytes < 1024 * 1024 * 1024
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A disk is almost full.
          description: '{{ $labels.instance }} has {{ $value | humanize1024 }}B left. Without room for its log, it stops.'
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsDiskFills
        expr: predict_linear(sixbells_disk_free_bytes[4h], 4 * 60 * 60) < 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A disk will be full within four hours.
          description: If the disk of {{ $labels.instance }} fills as in the last four hours, it is full in four hours.
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsNoSnapshot
        # A snapshot is due every 50,000 entries.
        expr: sixbells_raft_applied_index - sixbells_raft_snapshot_index > 200000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: A node takes no snapshots, so its log grows.
          description: The last snapshot of {{ $labels.instance }} is {{ $value }} entries old.
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsWarnings
        # Without a leader there are warnings too, and other alerts.
        expr: sixbells_warnings > 0 and sixbells_raft_has_leader == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node works, but has warnings.
          description: The `/status` of {{ $labels.instance }} has {{ $value }} warnings. Most often, the disk has no room for a snapshot.
          runbook: docs/runbook.md#full-disk

      - alert: SixbellsCallersRefused
        expr: sum by (job, instance) (rate(sixbells_connections_refused_total{reason="unproven"}[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A node refuses callers that have a wrong secret or certificate.
          description: '{{ $labels.instance }} refuses {{ $value | humanize }} callers a second. Its log names them.'
          runbook: docs/runbook.md#certificates

      - alert: SixbellsCertificateExpires
        # Choose a time that is shorter than what is left when your certificates are renewed.
        expr: sixbells_certificate_expiry_time_seconds - time() < 6 * 60 * 60
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A certificate expires within six hours, and was not renewed.
          description: The certificate of {{ $labels.instance }} has {{ $value | humanizeDuration }} left. Then the node is cut off.
          runbook: docs/runbook.md#certificates
