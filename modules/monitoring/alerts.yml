# Alert rules for Prometheus. One job scrapes all hosts of one cluster.
# Rules on the leader's metrics drop the label `instance` and look back 150 s, so that an alert survives a change of leader and one
# missed scrape at Prometheus's default interval of a minute.
# The lists of problem codes are generated from agent/proto/src/problem/table.rs.
groups:
  - name: blixard
    rules:
      - alert: BlixardVmDown
        expr: >-
          (max by (job, vm, replica) (max_over_time(blixard_vm_down[1m]))
          or max by (job, vm, replica) (last_over_time(blixard_vm_down[150s]))) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.vm }}-{{ $labels.replica }} is down or in a crash loop"
          description: "Run `blixard explain {{ $labels.vm }}`."

      - alert: BlixardHostDown
        expr: min by (job, host) (last_over_time(blixard_host_up[150s])) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} is unreachable"
          description: "Run `blixard node show {{ $labels.host }}`."

      - alert: BlixardNoLeader
        expr: >-
          max by (job) (blixard_agent_is_leader) == 0
          or (max by (job) (up) == 0 and on (job) last_over_time(blixard_agent_is_leader[1d]))
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no leader, or Prometheus cannot reach the leader"
          description: "Run `blixard status`."

      - alert: BlixardCopyOutOfSync
        expr: >-
          max by (job, host) (last_over_time(blixard_host_out_of_sync[150s]) == 1
          or blixard_agent_applied_index < on (job) group_left () max by (job) (blixard_agent_applied_index offset 2m))
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "The cluster state on {{ $labels.host }} has diverged or is lagging"
          description: "Run `blixard status`."

      - alert: BlixardBackupTooOld
        expr: max by (job, vm, replica, host) (last_over_time(blixard_vm_backup_due_timestamp_seconds[150s])) < time()
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The backup of {{ $labels.vm }}-{{ $labels.replica }} is overdue"
          description: "Run `journalctl -u 'blixard-backup*'` on {{ $labels.host }}."

      - alert: BlixardBackupProblem
        expr: >-
          max by (job, code)
          (last_over_time(blixard_cluster_problems_by_code{code=~"backup-failed|backup-damaged|backup-missing|backup-retention-failed|backup-test-failed"}[150s])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Backups have a problem: {{ $labels.code }}"
          description: "Run `blixard status`."

      - alert: BlixardHostWarning
        expr: >-
          max by (job, code) (last_over_time(
          blixard_cluster_problems_by_code{code=~"watchdog-missing|clock-skew|certificate-renewal-failed|certificate-expiring|disk-space-low"}[150s])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A host has a problem: {{ $labels.code }}"
          description: "Run `blixard status`."

      - alert: BlixardWritesWaiting
        expr: max by (job, vm, replica, host) (blixard_vm_writes_waiting) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The writes of {{ $labels.vm }}-{{ $labels.replica }} wait for its standby or a quorum"
          description: "Run `blixard status` on {{ $labels.host }}."

      - alert: BlixardVmSuspended
        expr: max by (job, vm, replica, host) (blixard_vm_suspended) == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.vm }}-{{ $labels.replica }} is suspended, because {{ $labels.host }} has no lease"
          description: "Run `blixard status` on {{ $labels.host }}."

      - alert: BlixardVmFenced
        # The subquery joins the series of different leaders.
        expr: >-
          increase((max by (job, vm, replica) (blixard_vm_suspensions_total + blixard_vm_fence_kills_total))[30m:30s]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.vm }}-{{ $labels.replica }} was suspended or killed: its host lost its lease or failed"
          description: "Run `blixard events --vm {{ $labels.vm }}`."

      - alert: BlixardStandbyOutOfSync
        expr: max by (job, vm, replica) (last_over_time(blixard_vm_standby_in_sync{purpose="replica"}[150s])) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.vm }}-{{ $labels.replica }} cannot fail over, because its standby is out of sync"
          description: "Run `blixard status`."

      - alert: BlixardStandbyUnusable
        expr: >-
          max by (job, code)
          (last_over_time(blixard_cluster_problems_by_code{code=~"standby-missing|standby-unreserved"}[150s])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A replicated VM has no standby, or its standby has no room for it"
          description: "Run `blixard status`."

      - alert: BlixardDiskNearlyFull
        expr: min by (job, host) (blixard_machine_disk_free_bytes / blixard_machine_disk_bytes) < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.host }} is more than 90% full"
          description: "Run `blixard doctor {{ $labels.host }}`."

      - alert: BlixardOneLossFromNoQuorum
        expr: >-
          max by (job) (last_over_time(blixard_cluster_spare_servers[150s]) == 0
          and last_over_time(blixard_cluster_servers[150s]) > 1)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one more server would cost the cluster its quorum"
          description: "Run `blixard node ls`."

      - alert: BlixardOneLossFromNoRoom
        expr: count by (job) (last_over_time(blixard_host_loss_stranded_vms[150s]) > 0)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one host would leave VMs without capacity or without an eligible host"
          description: "Run `blixard status`. Add a host, stop VMs, or relax their requirements."

      - alert: BlixardVmWouldNotFailOver
        expr: >-
          max by (job, vm, host, cause)
          (last_over_time(blixard_vm_down_after_host_loss{cause=~"no-capacity|no-eligible-host|preempted"}[150s]))
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "The loss of {{ $labels.host }} would leave {{ $labels.vm }} down: {{ $labels.cause }}"
          description: "Run `blixard what-if lose {{ $labels.host }}`."

      - alert: BlixardMetricsMissing
        expr: >-
          min by (job, host) (blixard_agent_scrape_whole) == 0
          or max by (job, host) (blixard_host_up == 1 unless on (job, host) blixard_agent_scrape_whole)
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.host }} is not scraped, or its metrics are incomplete"
          description: "Run `journalctl -u blixard` on {{ $labels.host }}."
