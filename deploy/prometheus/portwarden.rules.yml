# Alerts for portwarden. docs/guides/monitoring.md has the meaning of each one, and what to do.
# `promtool test rules portwarden.rules.test.yml` tests them.
groups:
  - name: portwarden-cluster
    rules:
      - alert: PortwardenNoLeader
        expr: |
          max by (cluster) (portwarden_has_leader) == 0
          or max by (cluster) (up{job="portwarden"}) == 0
          or absent(portwarden_has_leader) unless on () up{job="portwarden"}
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: No node of the cluster has a leader
          description: Nothing is granted, confirmed or released. Is a majority of the nodes up?
      - alert: PortwardenNoMajority
        # Followers report a leader for as long as it responds, so only the leader can report a lost quorum.
        # A partitioned leader that has a successor does not count.
        expr: (portwarden_is_leader == 1 and portwarden_has_leader == 0) unless on (cluster) (max by (cluster) (portwarden_is_leader * portwarden_has_leader) == 1)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} is the leader, and has no quorum
          description: Nothing is granted, confirmed or released. Is a majority of the nodes up? During a membership change, both the old and the new voters need one.
      - alert: PortwardenNodeWithoutLeader
        expr: portwarden_has_leader == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has no leader
          description: It is partitioned from the other nodes, or Raft has stopped on it.
      - alert: PortwardenNodeDown
        expr: up{job="portwarden"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} does not answer
          description: The cluster is available while a majority is up; one more failure may stop it.
      - alert: PortwardenReplacedClusterAlive
        expr: max by (cluster) (portwarden_replaced_nodes_alive) > 0
        labels: {severity: critical}
        annotations:
          summary: A node of a replaced cluster is running
          description: The old cluster may grant the same ports and GPUs as its successor. Stop the nodes that `portwarden status` names.
      - alert: PortwardenLeaderChanges
        # A partitioned node can raise its term alone, so half of the nodes must have seen the changes.
        expr: quantile by (cluster) (0.5, changes(portwarden_term[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: The leader changed {{ $value }} times in 15 minutes
          description: Calls wait or fail for each change. A disk, a CPU or a link is too slow at times.
      - alert: PortwardenMemberLags
        # The rule uses the median, because each snapshot ends the lag of a slow member for a moment.
        expr: max by (cluster, member) (quantile_over_time(0.5, portwarden_member_lag_entries[10m])) > 1000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Member {{ $labels.member }} is {{ $value }} log entries behind
          description: It does not keep up with the leader, and may soon need a snapshot.
      - alert: PortwardenSnapshotsRepeat
        expr: increase(portwarden_snapshots_installed_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} receives snapshots repeatedly
          description: It stores entries too slowly, so the leader purges them before it has them.
      - alert: PortwardenApplyLags
        expr: portwarden_log_last_index - portwarden_log_applied_index > 5000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has {{ $value }} entries that it has not applied
      - alert: PortwardenVotersOverdue
        expr: max by (cluster) (portwarden_voters_overdue) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A voter is gone, and no spare can replace it
          description: The cluster is available while a majority is up; one more failure may stop it.
      - alert: PortwardenTwoVoters
        # Only a leader certainly has the current membership.
        expr: max by (cluster) (portwarden_two_voters * portwarden_is_leader) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The cluster has only two voters
          description: It stops if one of them does. Let another node join before you restart one.
      - alert: PortwardenDiskSlow
        expr: histogram_quantile(0.99, sum by (cluster, instance, le) (rate(portwarden_log_flush_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A flush of the log at {{ $labels.instance }} takes over 100 ms (p99)
          description: Every grant waits for it. Give the data directory a faster disk of its own.
      - alert: PortwardenDiskStalled
        expr: max by (cluster, node) (portwarden_log_waits_seconds) > 5
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The disk of node {{ $labels.node }} is stalled
          description: Entries of its log have waited {{ $value }} s for the disk. The other nodes commit while they are a majority.
      - alert: PortwardenDiskLow
        expr: max by (cluster, node) (portwarden_low_space) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} is low on disk space
          description: If a majority is low, new allocations are refused. Free space for its data directory.
      - alert: PortwardenReplicasDiffer
        # The leader reports other nodes. It can report its own difference only after its next start.
        expr: max by (cluster, instance) (increase(portwarden_replicas_differ_total[15m])) > 0 or max by (cluster, instance) (portwarden_replica_differed) > 0
        labels: {severity: critical}
        annotations:
          summary: A replica's table differs from the others'
          description: The node has shut itself down. Keep its data directory, and report this.
      - alert: PortwardenOverloaded
        expr: rate(portwarden_overloaded_total[5m]) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: An overloaded node refuses requests
      - alert: PortwardenConnectionsRefused
        expr: sum by (cluster, instance, kind) (increase(portwarden_connections_refused_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} refuses connections ({{ $labels.kind }})
          description: The limit is reached, so it closes unused connections, or new ones if all are in use.
      - alert: PortwardenCertificateExpires
        # The value is +Inf on a node without TLS.
        expr: portwarden_certificate_expires_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of the node at {{ $labels.instance }} expires in less than 14 days
          description: Without a new certificate, the node can then reach no other node and no client.
      - alert: PortwardenCertificateUnusable
        # The certificate and its key are replaced one after the other.
        expr: portwarden_certificate_reload_failed == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The node at {{ $labels.instance }} cannot use its changed certificate files
          description: It keeps the previous ones until it stops. Repair the files before any restart.
      - alert: PortwardenBackupsFail
        # The next attempt can be a day later, so the rule uses ALERTS to keep firing until a backup succeeds. The
        # first attempt of a process can precede the first scrape, so a failure without any success also counts.
        expr: |
          max by (cluster, instance) (increase(portwarden_backups_total{result="failed"}[1h])) > 0
          or (
            max by (cluster, instance) (ALERTS{alertname="PortwardenBackupsFail", alertstate="firing"})
            or (
              max by (cluster, instance) (portwarden_backups_total{result="failed"}) > 0
              unless max by (cluster, instance) (portwarden_backups_total{result="ok"}) > 0
            )
          )
          unless max by (cluster, instance) (increase(portwarden_backups_total{result="ok"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A scheduled backup could not be written at {{ $labels.instance }}
      - alert: PortwardenBackupsStale
        # No backup has the revision of 3 hours ago. With an interval of over an hour, the limit is 50 hours.
        expr: |
          (portwarden_revision offset 3h > portwarden_backup_revision and 0 < portwarden_backup_every_seconds <= 3600)
          or (portwarden_revision offset 50h > portwarden_backup_revision and 3600 < portwarden_backup_every_seconds <= 86400)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The newest backup of node {{ $labels.node }} is too old
          description: Changes that are older than two backup intervals are in no backup.

  - name: portwarden-table
    rules:
      - alert: PortwardenRangeFull
        expr: max by (cluster) (portwarden_ranges{state="full"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} port ranges are full"
          description: "`portwarden status` names one, `portwarden worker list` shows all."
      - alert: PortwardenRangeNearlyFull
        expr: max by (cluster) (portwarden_ranges{state="nearly_full"}) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $value }} port ranges are over 90 % full"
      - alert: PortwardenTableNearlyFull
        expr: max by (cluster, kind) (portwarden_table_used_ratio) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The table is at over 90 % of its limit of {{ $labels.kind }}
          description: At the limit new ones are refused (docs/reference/limits.md).
      - alert: PortwardenConflictsRise
        expr: sum by (cluster) (increase(portwarden_conflicts_total[10m])) / count by (cluster) (portwarden_is_leader) > 10
        labels: {severity: warning}
        annotations:
          summary: Holders keep finding their ports in use
          description: Something outside the table uses managed ports. Is an agent on every worker?
      - alert: PortwardenZombies
        expr: sum by (cluster) (increase(portwarden_reclaims_total{cause="gone"}[10m])) / count by (cluster) (portwarden_is_leader) > 5
        labels: {severity: warning}
        annotations:
          summary: Instances end without a release
      - alert: PortwardenStartsFail
        # A model server can load for minutes before it fails, so handovers count over a longer time.
        expr: |
          sum by (cluster) (increase(portwarden_failed_starts_total[30m])) / count by (cluster) (portwarden_is_leader) > 5
          or sum by (cluster) (increase(portwarden_reclaims_total{cause="unconfirmed"}[10m])) / count by (cluster) (portwarden_is_leader) > 5
        labels: {severity: warning}
        annotations:
          summary: Programs keep ending before they are ready, or are not confirmed in time
          description: "`portwarden status` names the service and the worker of failed handovers. `portwarden history` has all starts."
      - alert: PortwardenLeasesEnd
        expr: sum by (cluster) (increase(portwarden_reclaims_total{cause="lease_ended"}[10m])) / count by (cluster) (portwarden_is_leader) > 20
        labels: {severity: warning}
        annotations:
          summary: Leases end with allocations on them
          description: Their holders are gone, or do not reach the cluster in time.
      - alert: PortwardenLingering
        expr: max by (cluster) (portwarden_allocations{phase="LINGERING"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} allocations linger"
          description: Their holders do not respond, and there is no proof that their instances have ended. Check the workers.
      - alert: PortwardenServersUnhealthy
        expr: max by (cluster) (portwarden_unhealthy_allocations) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} servers fail their health checks"
          description: "`portwarden list` shows since when and why. They keep their ports and GPUs until they are stopped."
      - alert: PortwardenRequestWaits
        expr: max by (cluster) (portwarden_queue_oldest_seconds) > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A request has waited in the queue for more than 6 hours
          description: "`portwarden queue` shows the reason, and names the holders."
      - alert: PortwardenIdleGpusAwaited
        expr: max by (cluster) (portwarden_queue_awaited_idle_gpus) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Requests wait for {{ $value }} GPUs that are held but idle
          description: "`portwarden status` names a holder, and `portwarden gpus --all` marks the idle GPUs."
      - alert: PortwardenDrift
        expr: sum by (cluster, kind) (portwarden_drift{kind!="bound_but_closed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Hosts and table differ ({{ $labels.kind }}, {{ $value }} ports)
      - alert: PortwardenWorkerLost
        expr: max by (cluster) (portwarden_workers{phase="LOST"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The agents of {{ $value }} workers are silent
          description: These workers get no new allocations, and keep the ones that they have.
      - alert: PortwardenWorkerUnverified
        expr: max by (cluster) (portwarden_workers{phase="UNVERIFIED"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} restored workers grant nothing until they are verified"
      - alert: PortwardenGpusWithheld
        expr: max by (cluster) (portwarden_quarantined_gpus{source="observed"}) + max by (cluster) (portwarden_missing_gpus) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} GPUs cannot be granted"
          description: "`portwarden status` has the reason and the remedy."
      - alert: PortwardenPortsQuarantined
        expr: max by (cluster) (portwarden_ports{state="quarantined"}) / max by (cluster) (sum by (cluster, instance) (portwarden_ports)) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Over a tenth of all managed ports is quarantined
      - alert: PortwardenWatchersCutOff
        expr: increase(portwarden_watchers_cut_off_total[10m]) > 5
        labels: {severity: info}
        annotations:
          summary: Watchers do not keep up
  - name: portwarden-services
    rules:
      - alert: PortwardenServiceDegraded
        # The range bridges an election, and a server that is ready for a moment between two crashes.
        expr: max by (cluster, service, caller) (max_over_time(portwarden_service_degraded[1m])) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The service {{ $labels.service }} has too few ready servers
          description: "`portwarden services {{ $labels.service }}` shows the cause."
          runbook: docs/guides/monitoring.md#services
      - alert: PortwardenServiceStuck
        expr: max by (cluster, service, caller) (max_over_time(portwarden_service_stuck[1m])) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The rollout or the drain of the service {{ $labels.service }} does not advance
          description: "It has its count. `portwarden services {{ $labels.service }}` shows the cause."
          runbook: docs/guides/monitoring.md#services
      - alert: PortwardenServiceAbandoned
        expr: max by (cluster, service, caller) (portwarden_service_abandoned) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: No scheduler calls for the service {{ $labels.service }}
          description: "Nothing replaces a server that fails. `portwarden services {{ $labels.service }}` shows how to delete it."
          runbook: docs/guides/monitoring.md#services
      - alert: PortwardenServiceRestarts
        # The servers of one dead worker end together, so the rule counts the scrapes with a restart.
        expr: sum by (cluster, service, caller) (changes(portwarden_service_restarts_total[30m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: The servers of the service {{ $labels.service }} keep failing
          description: >-
            {{ with printf "portwarden_service_last_exit_code{cluster=%q,service=%q,caller=%q}" $labels.cluster $labels.service $labels.caller | query -}}
            The last one exited with {{ . | first | value }}. {{ end }}`portwarden services {{ $labels.service }}` names it and its worker.
          runbook: docs/guides/monitoring.md#services
