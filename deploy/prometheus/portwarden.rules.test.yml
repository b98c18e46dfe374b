# promtool test rules portwarden.rules.test.yml
rule_files: [portwarden.rules.yml]
evaluation_interval: 15s
tests:
  - name: all is well
    interval: 15s
    input_series:
      - {series: 'up{job="portwarden",instance="a"}', values: '1x80'}
      - {series: 'portwarden_has_leader{node="1",instance="a"}', values: '1x80'}
      - {series: 'portwarden_has_leader{node="2",instance="b"}', values: '1x80'}
      - {series: 'portwarden_is_leader{node="1",instance="a"}', values: '1x80'}
      - {series: 'portwarden_is_leader{node="2",instance="b"}', values: '0x80'}
      - {series: 'portwarden_member_lag_entries{member="2",instance="a"}', values: '3x80'}
      - {series: 'portwarden_low_space{node="1",instance="a"}', values: '0x80'}
      - {series: 'portwarden_ranges{state="full",instance="a"}', values: '0x80'}
      - {series: 'portwarden_conflicts_total{outcome="swapped",instance="a"}', values: '0+1x80'}
      - {series: 'portwarden_allocations{phase="LINGERING",instance="a"}', values: '0x80'}
      - {series: 'portwarden_ports{state="free",instance="a"}', values: '100x80'}
      - {series: 'portwarden_ports{state="quarantined",instance="a"}', values: '5x80'}
    alert_rule_test:
      - {eval_time: 15m, alertname: PortwardenNoLeader}
      - {eval_time: 15m, alertname: PortwardenNodeDown}
      - {eval_time: 15m, alertname: PortwardenMemberLags}
      - {eval_time: 15m, alertname: PortwardenDiskLow}
      - {eval_time: 15m, alertname: PortwardenRangeFull}
      - {eval_time: 15m, alertname: PortwardenLingering}
      - {eval_time: 15m, alertname: PortwardenPortsQuarantined}
  - name: a replaced cluster returns, and is stopped
    interval: 15s
    input_series:
      - {series: 'portwarden_replaced_nodes_alive{cluster="c",node="1"}', values: '0x4 2x8 0x8'}
      - {series: 'portwarden_replaced_nodes_alive{cluster="c",node="2"}', values: '0x22'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PortwardenReplacedClusterAlive}
      - eval_time: 2m
        alertname: PortwardenReplacedClusterAlive
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations:
              summary: A node of a replaced cluster is running
              description: The old cluster may grant the same ports and GPUs as its successor. Stop the nodes that `portwarden status` names.
      - {eval_time: 5m, alertname: PortwardenReplacedClusterAlive}
  - name: a disk hangs
    interval: 15s
    input_series:
      - {series: 'portwarden_log_waits_seconds{node="1",instance="a"}', values: '0x4 15+15x20'}
      - {series: 'portwarden_log_waits_seconds{node="2",instance="b"}', values: '0x24'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PortwardenDiskStalled}
      - eval_time: 2m
        alertname: PortwardenDiskStalled
        exp_alerts:
          - exp_labels: {severity: critical, node: "1"}
            exp_annotations:
              summary: The disk of node 1 is stalled
              description: Entries of its log have waited 60 s for the disk. The other nodes commit while they are a majority.
  - name: nobody leads
    interval: 15s
    input_series:
      - {series: 'portwarden_has_leader{node="1"}', values: '1x4 0x40'}
      - {series: 'portwarden_has_leader{node="2"}', values: '1x4 0x40'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PortwardenNoLeader}
      - eval_time: 3m
        alertname: PortwardenNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No node of the cluster has a leader
              description: Nothing is granted, confirmed or released. Is a majority of the nodes up?
  - name: nothing is heard of the cluster at all
    interval: 15s
    input_series: []
    alert_rule_test:
      - eval_time: 2m
        alertname: PortwardenNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No node of the cluster has a leader
              description: Nothing is granted, confirmed or released. Is a majority of the nodes up?
  - name: of three clusters, one has no leader and one does not respond
    interval: 15s
    input_series:
      - {series: 'up{job="portwarden",cluster="a"}', values: '1x40'}
      - {series: 'up{job="portwarden",cluster="b"}', values: '1x40'}
      - {series: 'up{job="portwarden",cluster="c"}', values: '0x40'}
      - {series: 'portwarden_has_leader{node="1",cluster="a"}', values: '1x40'}
      - {series: 'portwarden_has_leader{node="1",cluster="b"}', values: '0x40'}
      - {series: 'portwarden_is_leader{node="1",cluster="a"}', values: '1x40'}
      - {series: 'portwarden_is_leader{node="1",cluster="b"}', values: '1x40'}
    alert_rule_test:
      - eval_time: 3m
        alertname: PortwardenNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, cluster: b}
            exp_annotations: &no_leader
              summary: No node of the cluster has a leader
              description: Nothing is granted, confirmed or released. Is a majority of the nodes up?
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations: *no_leader
      - eval_time: 3m
        alertname: PortwardenNoMajority
        exp_alerts:
          - exp_labels: {severity: critical, cluster: b, node: "1"}
            exp_annotations:
              summary: Node 1 is the leader, and has no quorum
              description: Nothing is granted, confirmed or released. Is a majority of the nodes up? During a membership change, both the old and the new voters need one.
  - name: one leads in name alone
    interval: 15s
    input_series:
      - {series: 'portwarden_has_leader{node="1"}', values: '1x4 0x40'}
      - {series: 'portwarden_has_leader{node="2"}', values: '1x44'}
      - {series: 'portwarden_is_leader{node="1"}', values: '1x44'}
      - {series: 'portwarden_is_leader{node="2"}', values: '0x44'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PortwardenNoMajority}
      - {eval_time: 5m, alertname: PortwardenNoLeader}
      - eval_time: 5m
        alertname: PortwardenNoMajority
        exp_alerts:
          - exp_labels: {severity: critical, node: "1"}
            exp_annotations:
              summary: Node 1 is the leader, and has no quorum
              description: Nothing is granted, confirmed or released. Is a majority of the nodes up? During a membership change, both the old and the new voters need one.
  - name: the leader is not scraped, or was cut off and has a successor
    interval: 15s
    input_series:
      - {series: 'portwarden_has_leader{node="1"}', values: '0x40'}
      - {series: 'portwarden_has_leader{node="2"}', values: '1x40'}
      - {series: 'portwarden_is_leader{node="1"}', values: '1x40'}
      - {series: 'portwarden_is_leader{node="2"}', values: '1x40'}
      - {series: 'portwarden_has_leader{node="3"}', values: '1x40'}
      - {series: 'portwarden_is_leader{node="3"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenNoLeader}
      - {eval_time: 5m, alertname: PortwardenNoMajority}
  - name: a node is cut off
    interval: 15s
    input_series:
      - {series: 'portwarden_has_leader{node="1"}', values: '1x40'}
      - {series: 'portwarden_has_leader{node="2"}', values: '0x40'}
      - {series: 'portwarden_is_leader{node="1"}', values: '1x40'}
      - {series: 'portwarden_is_leader{node="2"}', values: '0x40'}
      - {series: 'up{job="portwarden",instance="a"}', values: '1x40'}
      - {series: 'up{job="portwarden",instance="c"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenNoLeader}
      - eval_time: 5m
        alertname: PortwardenNodeWithoutLeader
        exp_alerts:
          - exp_labels: {severity: warning, node: "2"}
            exp_annotations:
              summary: Node 2 has no leader
              description: It is partitioned from the other nodes, or Raft has stopped on it.
      - eval_time: 5m
        alertname: PortwardenNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, instance: c, job: portwarden}
            exp_annotations:
              summary: The node at c does not answer
              description: The cluster is available while a majority is up; one more failure may stop it.
  - name: a disk is slow, and one is full
    interval: 15s
    input_series:
      - {series: 'portwarden_log_flush_seconds_bucket{instance="a",le="0.1"}', values: '0+10x60'}
      - {series: 'portwarden_log_flush_seconds_bucket{instance="a",le="0.2"}', values: '0+100x60'}
      - {series: 'portwarden_log_flush_seconds_bucket{instance="a",le="+Inf"}', values: '0+100x60'}
      - {series: 'portwarden_low_space{node="3"}', values: '1x60'}
    alert_rule_test:
      - eval_time: 12m
        alertname: PortwardenDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: A flush of the log at a takes over 100 ms (p99)
              description: Every grant waits for it. Give the data directory a faster disk of its own.
      - eval_time: 3m
        alertname: PortwardenDiskLow
        exp_alerts:
          - exp_labels: {severity: critical, node: "3"}
            exp_annotations:
              summary: Node 3 is low on disk space
              description: If a majority is low, new allocations are refused. Free space for its data directory.
  - name: a voter is gone, and there is no spare until later
    interval: 1m
    input_series:
      - {series: 'portwarden_voters_overdue{node="1",instance="a"}', values: '0x5 1x20 0x10'}
      - {series: 'portwarden_voters_overdue{node="2",instance="b"}', values: '0x35'}
    alert_rule_test:
      - {eval_time: 8m, alertname: PortwardenVotersOverdue}
      - eval_time: 15m
        alertname: PortwardenVotersOverdue
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: A voter is gone, and no spare can replace it
              description: The cluster is available while a majority is up; one more failure may stop it.
      - {eval_time: 30m, alertname: PortwardenVotersOverdue}
  - name: a voter is removed, and its successor joins later
    interval: 1m
    input_series:
      - {series: 'portwarden_two_voters{node="1"}', values: '0x5 1x20 0x10'}
      - {series: 'portwarden_is_leader{node="1"}', values: '1x37'}
      - {series: 'portwarden_two_voters{node="2"}', values: '0x5 1x31'}
      - {series: 'portwarden_is_leader{node="2"}', values: '0x37'}
    alert_rule_test:
      - {eval_time: 8m, alertname: PortwardenTwoVoters}
      - eval_time: 15m
        alertname: PortwardenTwoVoters
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The cluster has only two voters
              description: It stops if one of them does. Let another node join before you restart one.
      - {eval_time: 30m, alertname: PortwardenTwoVoters}
  - name: a member lags, and a replica differs
    interval: 15s
    input_series:
      - {series: 'portwarden_member_lag_entries{member="2",instance="a"}', values: '9000x40'}
      - {series: 'portwarden_member_lag_entries{member="2",instance="b"}', values: '0x40'}
      - {series: 'portwarden_replicas_differ_total{instance="a"}', values: '0x20 1x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: PortwardenMemberLags
        exp_alerts:
          - exp_labels: {severity: warning, member: "2"}
            exp_annotations:
              summary: Member 2 is 9000 log entries behind
              description: It does not keep up with the leader, and may soon need a snapshot.
      - eval_time: 8m
        alertname: PortwardenReplicasDiffer
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: A replica's table differs from the others'
              description: The node has shut itself down. Keep its data directory, and report this.
  - name: the table fills up, and hosts differ from it
    interval: 15s
    input_series:
      - {series: 'portwarden_is_leader{node="1"}', values: '1x200'}
      - {series: 'portwarden_ranges{state="full"}', values: '2x200'}
      - {series: 'portwarden_conflicts_total{outcome="swapped"}', values: '0+1x200'}
      - {series: 'portwarden_reclaims_total{cause="gone"}', values: '0+1x200'}
      - {series: 'portwarden_allocations{phase="LINGERING"}', values: '4x200'}
      - {series: 'portwarden_drift{kind="open_but_unknown"}', values: '3x200'}
      - {series: 'portwarden_quarantined_gpus{source="observed"}', values: '2x200'}
      - {series: 'portwarden_quarantined_gpus{source="operator"}', values: '7x200'}
      - {series: 'portwarden_missing_gpus', values: '1x200'}
      - {series: 'portwarden_workers{phase="LOST"}', values: '2x200'}
      - {series: 'portwarden_workers{phase="UNVERIFIED"}', values: '5x200'}
      - {series: 'portwarden_ports{state="quarantined",instance="a"}', values: '20x200'}
      - {series: 'portwarden_ports{state="free",instance="a"}', values: '100x200'}
    alert_rule_test:
      - eval_time: 20m
        alertname: PortwardenRangeFull
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 2 port ranges are full
              description: "`portwarden status` names one, `portwarden worker list` shows all."
      - eval_time: 20m
        alertname: PortwardenConflictsRise
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Holders keep finding their ports in use
              description: Something outside the table uses managed ports. Is an agent on every worker?
      - eval_time: 20m
        alertname: PortwardenZombies
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: Instances end without a release}
      - {eval_time: 20m, alertname: PortwardenLingering}
      - eval_time: 40m
        alertname: PortwardenLingering
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 4 allocations linger
              description: Their holders do not respond, and there is no proof that their instances have ended. Check the workers.
      - eval_time: 20m
        alertname: PortwardenDrift
        exp_alerts:
          - exp_labels: {severity: warning, kind: open_but_unknown}
            exp_annotations: {summary: "Hosts and table differ (open_but_unknown, 3 ports)"}
      - eval_time: 20m
        alertname: PortwardenWorkerLost
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The agents of 2 workers are silent
              description: These workers get no new allocations, and keep the ones that they have.
      - eval_time: 20m
        alertname: PortwardenWorkerUnverified
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 5 restored workers grant nothing until they are verified}
      - eval_time: 20m
        alertname: PortwardenGpusWithheld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 3 GPUs cannot be granted
              description: "`portwarden status` has the reason and the remedy."
      - eval_time: 20m
        alertname: PortwardenPortsQuarantined
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: Over a tenth of all managed ports is quarantined}
  - name: a replica that led differed, and was started again
    interval: 15s
    input_series:
      - {series: 'portwarden_replica_differed{node="1",instance="a"}', values: '0x4 _x8 1x40 0x20'}
      - {series: 'portwarden_replicas_differ_total{instance="a"}', values: '0x4 _x8 0x60'}
    alert_rule_test:
      - {eval_time: 1m, alertname: PortwardenReplicasDiffer}
      - eval_time: 13m
        alertname: PortwardenReplicasDiffer
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: A replica's table differs from the others'
              description: The node has shut itself down. Keep its data directory, and report this.
      - {eval_time: 15m, alertname: PortwardenReplicasDiffer}
  - name: a node applies too slowly
    interval: 15s
    input_series:
      - {series: 'portwarden_log_last_index{node="1"}', values: '9000x40'}
      - {series: 'portwarden_log_applied_index{node="1"}', values: '9000x8 1000x20 9000x12'}
      - {series: 'portwarden_log_last_index{node="2"}', values: '9000x40'}
      - {series: 'portwarden_log_applied_index{node="2"}', values: '8000x40'}
    alert_rule_test:
      - {eval_time: 2m, alertname: PortwardenApplyLags}
      - eval_time: 5m
        alertname: PortwardenApplyLags
        exp_alerts:
          - exp_labels: {severity: warning, node: "1"}
            exp_annotations: {summary: Node 1 has 8000 entries that it has not applied}
      - {eval_time: 8m, alertname: PortwardenApplyLags}
  - name: calls are turned away, where Prometheus looks once a minute
    interval: 1m
    input_series:
      - {series: 'portwarden_overloaded_total{instance="a"}', values: '0x5 0+30x10 300x20'}
      - {series: 'portwarden_overloaded_total{instance="b"}', values: '7x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenOverloaded}
      - eval_time: 12m
        alertname: PortwardenOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: An overloaded node refuses requests}
      - {eval_time: 30m, alertname: PortwardenOverloaded}
  - name: the leader changes again and again, and a node that is cut off counts alone
    interval: 15s
    input_series:
      - {series: 'portwarden_term{node="1"}', values: '3x39 3+1x6 10x120'}
      - {series: 'portwarden_term{node="2"}', values: '3x39 3+1x6 10x120'}
      - {series: 'portwarden_term{node="3"}', values: '3+1x160'}
    alert_rule_test:
      - {eval_time: 9m, alertname: PortwardenLeaderChanges}
      - eval_time: 15m
        alertname: PortwardenLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The leader changed 7 times in 15 minutes
              description: Calls wait or fail for each change. A disk, a CPU or a link is too slow at times.
      - {eval_time: 35m, alertname: PortwardenLeaderChanges}
  - name: a member gets snapshot after snapshot, and one was away for a moment
    interval: 15s
    input_series:
      - {series: 'portwarden_member_lag_entries{member="2",instance="a"}', values: '0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500 0 1500 3000 4500'}
      - {series: 'portwarden_member_lag_entries{member="3",instance="a"}', values: '0x39 90000x8 0x20'}
      - {series: 'portwarden_snapshots_installed_total{instance="b"}', values: '0 0 0 0 1 1 1 1 2 2 2 2 3 3 3 3 4 4 4 4 5x40'}
      - {series: 'portwarden_snapshots_installed_total{instance="c"}', values: '0x39 1x20'}
    alert_rule_test:
      - eval_time: 13m
        alertname: PortwardenMemberLags
        exp_alerts:
          - exp_labels: {severity: warning, member: "2"}
            exp_annotations:
              summary: Member 2 is 1500 log entries behind
              description: It does not keep up with the leader, and may soon need a snapshot.
      - eval_time: 13m
        alertname: PortwardenSnapshotsRepeat
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: The node at b receives snapshots repeatedly
              description: It stores entries too slowly, so the leader purges them before it has them.
  - name: a backup a day fails, the next one does not
    interval: 5m
    input_series:
      - {series: 'portwarden_backups_total{result="ok",instance="a"}', values: '1x588 2x300'}
      - {series: 'portwarden_backups_total{result="failed",instance="a"}', values: '0x300 1x600'}
      - {series: 'portwarden_backups_total{result="ok",instance="b"}', values: '0x900'}
      - {series: 'portwarden_backups_total{result="failed",instance="b"}', values: '0x900'}
      - {series: 'portwarden_backups_total{result="ok",instance="c"}', values: '0x60 1x900'}
      - {series: 'portwarden_backups_total{result="failed",instance="c"}', values: '1x900'}
    alert_rule_test:
      - eval_time: 4h
        alertname: PortwardenBackupsFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: c}
            exp_annotations: {summary: A scheduled backup could not be written at c}
      - {eval_time: 10h, alertname: PortwardenBackupsFail}
      - eval_time: 25h15m
        alertname: PortwardenBackupsFail
        exp_alerts: &failed
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: A scheduled backup could not be written at a}
      - {eval_time: 48h, alertname: PortwardenBackupsFail, exp_alerts: *failed}
      - {eval_time: 50h, alertname: PortwardenBackupsFail}
  - name: backups stay behind the table
    interval: 5m
    input_series:
      - {series: 'portwarden_revision{node="1",instance="a"}', values: '10+1x900'}
      - {series: 'portwarden_backup_revision{node="1",instance="a"}', values: '10x900'}
      - {series: 'portwarden_backup_every_seconds{node="1",instance="a"}', values: '3600x900'}
      - {series: 'portwarden_revision{node="2",instance="b"}', values: '10+1x900'}
      - {series: 'portwarden_backup_revision{node="2",instance="b"}', values: '10x900'}
      - {series: 'portwarden_backup_every_seconds{node="2",instance="b"}', values: '86400x900'}
      - {series: 'portwarden_revision{node="3",instance="c"}', values: '10+1x900'}
      - {series: 'portwarden_backup_revision{node="3",instance="c"}', values: '0x900'}
      - {series: 'portwarden_backup_every_seconds{node="3",instance="c"}', values: '0x900'}
      - {series: 'portwarden_revision{node="4",instance="d"}', values: '10x900'}
      - {series: 'portwarden_backup_revision{node="4",instance="d"}', values: '10x900'}
      - {series: 'portwarden_backup_every_seconds{node="4",instance="d"}', values: '3600x900'}
    alert_rule_test:
      - {eval_time: 3h, alertname: PortwardenBackupsStale}
      - eval_time: 4h
        alertname: PortwardenBackupsStale
        exp_alerts:
          - &stale
            exp_labels: {severity: warning, node: "1", instance: a}
            exp_annotations:
              summary: The newest backup of node 1 is too old
              description: Changes that are older than two backup intervals are in no backup.
      - eval_time: 51h
        alertname: PortwardenBackupsStale
        exp_alerts:
          - *stale
          - exp_labels: {severity: warning, node: "2", instance: b}
            exp_annotations:
              summary: The newest backup of node 2 is too old
              description: Changes that are older than two backup intervals are in no backup.
  - name: connections have no room, starts fail, leases end, watchers are slow, the table is nearly full
    interval: 15s
    input_series:
      - {series: 'portwarden_is_leader{node="1"}', values: '1x120'}
      - {series: 'portwarden_is_leader{node="2"}', values: '0x120'}
      - {series: 'portwarden_connections_refused_total{kind="client",instance="a"}', values: '0x20 8x100'}
      - {series: 'portwarden_connections_refused_total{kind="http",instance="a"}', values: '0x120'}
      - {series: 'portwarden_reclaims_total{cause="unconfirmed",instance="a"}', values: '0x20 0+1x100'}
      - {series: 'portwarden_reclaims_total{cause="unconfirmed",instance="b"}', values: '0x20 0+1x100'}
      - {series: 'portwarden_reclaims_total{cause="lease_ended",instance="a"}', values: '0x20 0+1x100'}
      - {series: 'portwarden_reclaims_total{cause="lease_ended",instance="b"}', values: '0x20 0+1x100'}
      - {series: 'portwarden_watchers_cut_off_total{instance="a"}', values: '0x20 0+1x100'}
      - {series: 'portwarden_ranges{state="nearly_full",instance="a"}', values: '0x20 3x100'}
      - {series: 'portwarden_ranges{state="full",instance="a"}', values: '0x120'}
      - {series: 'portwarden_table_used_ratio{kind="leases",node="1"}', values: '0.5x20 0.95x100'}
      - {series: 'portwarden_table_used_ratio{kind="workers",node="1"}', values: '0.5x120'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenConnectionsRefused}
      - {eval_time: 5m, alertname: PortwardenStartsFail}
      - {eval_time: 5m, alertname: PortwardenLeasesEnd}
      - {eval_time: 5m, alertname: PortwardenWatchersCutOff}
      - {eval_time: 10m, alertname: PortwardenRangeNearlyFull}
      - {eval_time: 10m, alertname: PortwardenTableNearlyFull}
      - eval_time: 8m
        alertname: PortwardenConnectionsRefused
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, kind: client}
            exp_annotations:
              summary: The node at a refuses connections (client)
              description: The limit is reached, so it closes unused connections, or new ones if all are in use.
      - {eval_time: 20m, alertname: PortwardenConnectionsRefused}
      - eval_time: 20m
        alertname: PortwardenStartsFail
        exp_alerts:
          - &starts_fail
            exp_labels: {severity: warning}
            exp_annotations:
              summary: Programs keep ending before they are ready, or are not confirmed in time
              description: "`portwarden status` names the service and the worker of failed handovers. `portwarden history` has all starts."
      - eval_time: 20m
        alertname: PortwardenLeasesEnd
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: Leases end with allocations on them
              description: Their holders are gone, or do not reach the cluster in time.
      - eval_time: 20m
        alertname: PortwardenWatchersCutOff
        exp_alerts:
          - exp_labels: {severity: info, instance: a}
            exp_annotations: {summary: Watchers do not keep up}
      - eval_time: 20m
        alertname: PortwardenRangeNearlyFull
        exp_alerts:
          - exp_labels: {severity: info}
            exp_annotations: {summary: 3 port ranges are over 90 % full}
      - eval_time: 20m
        alertname: PortwardenTableNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, kind: leases}
            exp_annotations:
              summary: The table is at over 90 % of its limit of leases
              description: At the limit new ones are refused (docs/reference/limits.md).
  - interval: 1m
    input_series:
      # 20 days and 10 days after the start of the test.
      - {series: 'portwarden_certificate_expires_timestamp_seconds{instance="a"}', values: '1728000x10'}
      - {series: 'portwarden_certificate_expires_timestamp_seconds{instance="b"}', values: '864000x10'}
    alert_rule_test:
      - eval_time: 5m
        alertname: PortwardenCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: The certificate of the node at b expires in less than 14 days
              description: Without a new certificate, the node can then reach no other node and no client.
  - interval: 1m
    input_series:
      - {series: 'portwarden_certificate_reload_failed{instance="a"}', values: '0 0 0 0 0 1'}
      - {series: 'portwarden_certificate_reload_failed{instance="b"}', values: '0 1 1 1 1 1'}
    alert_rule_test:
      - eval_time: 5m
        alertname: PortwardenCertificateUnusable
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations:
              summary: The node at b cannot use its changed certificate files
              description: It keeps the previous ones until it stops. Repair the files before any restart.
  - interval: 1m
    input_series:
      # The oldest request of cluster b is granted after 5 hours, and the next one has waited for one hour by then.
      - {series: 'portwarden_queue_oldest_seconds{cluster="a"}', values: '0+60x400'}
      - {series: 'portwarden_queue_oldest_seconds{cluster="b"}', values: '0+60x300 3600+60x100'}
    alert_rule_test:
      - eval_time: 6h
        alertname: PortwardenRequestWaits
      - eval_time: 6h10m
        alertname: PortwardenRequestWaits
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: A request has waited in the queue for more than 6 hours
              description: "`portwarden queue` shows the reason, and names the holders."
  - name: three starts fail, and later a server keeps failing after it has loaded for 3 minutes
    interval: 1m
    input_series:
      - {series: 'portwarden_is_leader{node="1"}', values: '1x150'}
      - {series: 'portwarden_is_leader{node="2"}', values: '0x150'}
      - {series: 'portwarden_failed_starts_total{instance="a"}', values: &failed '0x5 3x54 4x2 5x2 6x2 7x2 8x2 9x2 10x70'}
      - {series: 'portwarden_failed_starts_total{instance="b"}', values: *failed}
    alert_rule_test:
      - {eval_time: 20m, alertname: PortwardenStartsFail}
      - {eval_time: 80m, alertname: PortwardenStartsFail, exp_alerts: [*starts_fail]}
      - {eval_time: 120m, alertname: PortwardenStartsFail}
  - name: servers stay unhealthy
    interval: 1m
    input_series:
      # In cluster b, a scheduler replaces each broken server within 3 minutes.
      - {series: 'portwarden_unhealthy_allocations{cluster="a", node="1"}', values: '2x6'}
      - {series: 'portwarden_unhealthy_allocations{cluster="a", node="2"}', values: '2x6'}
      - {series: 'portwarden_unhealthy_allocations{cluster="b", node="1"}', values: '1 1 1 0 1 1 1'}
    alert_rule_test:
      - eval_time: 6m
        alertname: PortwardenServersUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: 2 servers fail their health checks
              description: "`portwarden list` shows since when and why. They keep their ports and GPUs until they are stopped."
  - name: a request waits for idle GPUs
    interval: 1m
    input_series:
      # In cluster b, the holder is stopped 10 minutes after its warning.
      - {series: 'portwarden_queue_awaited_idle_gpus{cluster="a"}', values: '2x40'}
      - {series: 'portwarden_queue_awaited_idle_gpus{cluster="b"}', values: '0x25 1x10 0x5'}
    alert_rule_test:
      - {eval_time: 29m, alertname: PortwardenIdleGpusAwaited}
      - eval_time: 35m
        alertname: PortwardenIdleGpusAwaited
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations:
              summary: Requests wait for 2 GPUs that are held but idle
              description: "`portwarden status` names a holder, and `portwarden gpus --all` marks the idle GPUs."
  - name: services stay below their counts
    interval: 15s
    input_series:
      # Each server of `crash` is ready for a moment. The alert for `launcher` spans an election.
      - {series: 'portwarden_service_degraded{service="crash", caller="ci", instance="a"}', values: '1x7 0 1x7 0 1x7 0 1x7'}
      - {series: 'portwarden_service_degraded{service="launcher", caller="ci", instance="a"}', values: '1x10 stale'}
      - {series: 'portwarden_service_degraded{service="launcher", caller="ci", instance="b"}', values: '_x12 0 1x20'}
      - {series: 'portwarden_service_degraded{service="model", caller="ci", instance="a"}', values: '1x32'}
      # This service replaces a crashed server within 3 minutes.
      - {series: 'portwarden_service_degraded{service="heals", caller="ci", instance="a"}', values: '0x11 1x11 0x10'}
    alert_rule_test:
      - {eval_time: 4m, alertname: PortwardenServiceDegraded}
      - eval_time: 7m
        alertname: PortwardenServiceDegraded
        exp_alerts:
          - exp_labels: {severity: critical, service: crash, caller: ci}
            exp_annotations:
              summary: The service crash has too few ready servers
              description: "`portwarden services crash` shows the cause."
              runbook: docs/guides/monitoring.md#services
          - exp_labels: {severity: critical, service: launcher, caller: ci}
            exp_annotations:
              summary: The service launcher has too few ready servers
              description: "`portwarden services launcher` shows the cause."
              runbook: docs/guides/monitoring.md#services
          - exp_labels: {severity: critical, service: model, caller: ci}
            exp_annotations:
              summary: The service model has too few ready servers
              description: "`portwarden services model` shows the cause."
              runbook: docs/guides/monitoring.md#services
  - name: a rollout is stuck
    interval: 15s
    input_series:
      - {series: 'portwarden_service_stuck{service="broken", caller="ci", instance="a"}', values: '1x60'}
      # One start of this rollout fails, and the next one works.
      - {series: 'portwarden_service_stuck{service="retried", caller="ci", instance="a"}', values: '0x19 1x16 0x24'}
    alert_rule_test:
      - {eval_time: 9m, alertname: PortwardenServiceStuck}
      - eval_time: 11m
        alertname: PortwardenServiceStuck
        exp_alerts:
          - exp_labels: {severity: warning, service: broken, caller: ci}
            exp_annotations:
              summary: The rollout or the drain of the service broken does not advance
              description: "It has its count. `portwarden services broken` shows the cause."
              runbook: docs/guides/monitoring.md#services
  - name: a service is abandoned
    interval: 15s
    input_series:
      - {series: 'portwarden_service_abandoned{service="forgotten", caller="ci", instance="a"}', values: '0x19 1x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenServiceAbandoned}
      - eval_time: 7m
        alertname: PortwardenServiceAbandoned
        exp_alerts:
          - exp_labels: {severity: warning, service: forgotten, caller: ci}
            exp_annotations:
              summary: No scheduler calls for the service forgotten
              description: "Nothing replaces a server that fails. `portwarden services forgotten` shows how to delete it."
              runbook: docs/guides/monitoring.md#services
  - name: a server keeps restarting across an election, and another service loses one worker
    interval: 1m
    input_series:
      - {series: 'portwarden_service_restarts_total{service="llm", caller="ci", instance="a"}', values: '20+1x3 stale'}
      - {series: 'portwarden_service_restarts_total{service="llm", caller="ci", instance="b"}', values: '_x4 24+1x3 27x40'}
      - {series: 'portwarden_service_last_exit_code{service="llm", caller="ci", instance="b"}', values: '_x4 137x44'}
      - {series: 'portwarden_service_restarts_total{service="large", caller="ci", instance="b"}', values: '_x4 0 8x40'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PortwardenServiceRestarts}
      - eval_time: 8m
        alertname: PortwardenServiceRestarts
        exp_alerts:
          - exp_labels: {severity: warning, service: llm, caller: ci}
            exp_annotations:
              summary: The servers of the service llm keep failing
              description: "The last one exited with 137. `portwarden services llm` names it and its worker."
              runbook: docs/guides/monitoring.md#services
      - {eval_time: 40m, alertname: PortwardenServiceRestarts}
  - name: a rollout within its budget spans an election
    interval: 1m
    input_series:
      - {series: 'portwarden_service_wanted_servers{service="llm", caller="ci", instance="a"}', values: '4x9 stale'}
      - {series: 'portwarden_service_ready_servers{service="llm", caller="ci", instance="a"}', values: '3x9 stale'}
      - {series: 'portwarden_service_degraded{service="llm", caller="ci", instance="a"}', values: '0x9 stale'}
      - {series: 'portwarden_service_stuck{service="llm", caller="ci", instance="a"}', values: '0x9 stale'}
      - {series: 'portwarden_service_abandoned{service="llm", caller="ci", instance="a"}', values: '0x9 stale'}
      - {series: 'portwarden_service_wanted_servers{service="llm", caller="ci", instance="b"}', values: '_x11 4x20'}
      - {series: 'portwarden_service_ready_servers{service="llm", caller="ci", instance="b"}', values: '_x10 3x21'}
      - {series: 'portwarden_service_degraded{service="llm", caller="ci", instance="b"}', values: '_x10 0x21'}
      - {series: 'portwarden_service_stuck{service="llm", caller="ci", instance="b"}', values: '_x10 0x21'}
      - {series: 'portwarden_service_abandoned{service="llm", caller="ci", instance="b"}', values: '_x10 0x21'}
    alert_rule_test:
      - {eval_time: 30m, alertname: PortwardenServiceDegraded}
      - {eval_time: 30m, alertname: PortwardenServiceStuck}
      - {eval_time: 12m, alertname: PortwardenServiceAbandoned}
