# For `promtool test rules`: each alert fires for its cause, in time, and for nothing else.
rule_files: [../../modules/monitoring/alerts.yml]
tests:
  - name: a VM stays down under two leaders, and another VM is only booting
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_vm_down{vm="db", instance="a"}', values: 1x2 stale }
      - { series: 'blixard_vm_down{vm="db", instance="b"}', values: _x3 1x20 }
      - { series: 'blixard_vm_down{vm="web"}', values: 1 1 0x20 }
    promql_expr_test:
      - expr: &firing count by (alertname, vm, host) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="BlixardVmDown", vm="db"}', value: 1 }

  - name: a server of three is lost, and another server is not scraped
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_host_up{host="a"}', values: 1x20 }
      - { series: 'blixard_host_up{host="c"}', values: 0x20 }
      - { series: 'blixard_cluster_servers', values: 3x20 }
      - { series: 'blixard_cluster_spare_servers', values: 0x20 }
      - { series: 'blixard_host_loss_stranded_vms{host="a"}', values: 2x20 }
      - { series: 'blixard_vm_down_after_host_loss{vm="db", replica="0", host="a", cause="no-capacity"}', values: 1x20 }
      - { series: 'blixard_vm_down_after_host_loss{vm="nas", replica="0", host="a", cause="manual-failover"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="BlixardHostDown", host="c"}', value: 1 }
          - { labels: '{alertname="BlixardMetricsMissing", host="a"}', value: 1 }
          - { labels: '{alertname="BlixardOneLossFromNoQuorum"}', value: 1 }
          - { labels: '{alertname="BlixardOneLossFromNoRoom"}', value: 1 }
          - { labels: '{alertname="BlixardVmWouldNotFailOver", host="a", vm="db"}', value: 1 }

  - name: a missed scrape at the default interval restarts no alert
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_vm_down{vm="db"}', values: &gaps 1 1 stale _ 1 1 stale 1 1 1 stale 1 }
      - { series: 'blixard_host_up{host="c"}', values: 0 0 stale 0 0 0 stale 0 0 0 stale 0 }
      - { series: 'blixard_host_out_of_sync{host="d"}', values: *gaps }
      - { series: 'blixard_host_loss_stranded_vms{host="a"}', values: *gaps }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BlixardCopyOutOfSync", host="d"}', value: 1 }
          - { labels: '{alertname="BlixardHostDown", host="c"}', value: 1 }
          - { labels: '{alertname="BlixardOneLossFromNoRoom"}', value: 1 }
          - { labels: '{alertname="BlixardVmDown", vm="db"}', value: 1 }

  - name: a healthy single-host cluster fires no alert
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_cluster_servers', values: 1x20 }
      - { series: 'blixard_cluster_spare_servers', values: 0x20 }
      - { series: 'blixard_host_loss_stranded_vms{host="a"}', values: 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: []

  - name: one of two clusters has no leader, and then becomes unreachable
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{job="one"}', values: 1 0x5 stale }
      - { series: 'up{job="one"}', values: 1x6 0x20 }
      - { series: 'blixard_agent_is_leader{job="two"}', values: 1x30 }
      - { series: 'up{job="printer"}', values: 0x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="BlixardNoLeader"}', value: 1 }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="BlixardNoLeader"}', value: 1 }

  - name: one state replica lags slightly, one is stuck and one has diverged
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_agent_applied_index{host="a"}', values: 100+10x20 }
      - { series: 'blixard_agent_applied_index{host="b"}', values: 95+10x20 }
      - { series: 'blixard_agent_applied_index{host="c"}', values: 100x20 }
      - { series: 'blixard_host_out_of_sync{host="b"}', values: 0x20 }
      - { series: 'blixard_host_out_of_sync{host="d"}', values: 1x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="BlixardCopyOutOfSync", host="c"}', value: 1 }
          - { labels: '{alertname="BlixardCopyOutOfSync", host="d"}', value: 1 }

  - name: a backup becomes overdue, another is damaged, a disk fills up and metrics go missing
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_vm_backup_due_timestamp_seconds{vm="db"}', values: 600x30 }
      - { series: 'blixard_cluster_problems_by_code{code="backup-damaged"}', values: 0x10 1x20 }
      - { series: 'blixard_cluster_problems_by_code{code="backup-failed"}', values: 0x30 }
      - { series: 'blixard_cluster_problems_by_code{code="disk-space-low"}', values: 0x10 1x20 }
      - { series: 'blixard_machine_disk_bytes{host="a"}', values: 100x30 }
      - { series: 'blixard_machine_disk_free_bytes{host="a"}', values: 11x10 9x20 }
      - { series: 'blixard_agent_scrape_whole{host="a"}', values: 1x5 0x25 }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="BlixardBackupProblem"}', value: 1 }
          - { labels: '{alertname="BlixardBackupTooOld", vm="db"}', value: 1 }
          - { labels: '{alertname="BlixardDiskNearlyFull", host="a"}', value: 1 }
          - { labels: '{alertname="BlixardHostWarning"}', value: 1 }
          - { labels: '{alertname="BlixardMetricsMissing", host="a"}', value: 1 }

  - name: a standby stays out of sync, another resyncs, a move takes long, and a VM has no standby
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x30 }
      - { series: 'blixard_vm_standby_in_sync{vm="db", host="b", purpose="replica"}', values: 0x30 }
      - { series: 'blixard_vm_standby_in_sync{vm="git", host="b", purpose="replica"}', values: 0x10 1x20 }
      - { series: 'blixard_vm_standby_in_sync{vm="mail", host="b", purpose="move"}', values: 0x30 }
      - { series: 'blixard_cluster_problems_by_code{code="standby-missing"}', values: 1x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="BlixardStandbyOutOfSync", vm="db"}', value: 1 }
          - { labels: '{alertname="BlixardStandbyUnusable"}', value: 1 }

  - name: writes wait while there is no leader
    interval: 1m
    input_series:
      - { series: 'blixard_vm_writes_waiting{vm="db", host="a"}', values: 0 1x5 }
      - { series: 'blixard_vm_writes_waiting{vm="git", host="a"}', values: 0 1 0x4 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="BlixardWritesWaiting", vm="db", host="a"}', value: 1 }

  - name: a VM is suspended during an outage, which the next leader counts
    interval: 1m
    input_series:
      - { series: 'blixard_agent_is_leader{host="a"}', values: 1x60 }
      - { series: 'blixard_vm_suspended{vm="db", host="b"}', values: _x3 1 stale }
      - { series: 'blixard_vm_suspensions_total{vm="db", instance="a"}', values: 2x2 stale }
      - { series: 'blixard_vm_fence_kills_total{vm="db", instance="a"}', values: 1x2 stale }
      - { series: 'blixard_vm_suspensions_total{vm="db", instance="c"}', values: _x4 3x56 }
      - { series: 'blixard_vm_fence_kills_total{vm="db", instance="c"}', values: _x4 1x56 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="BlixardVmSuspended", vm="db", host="b"}', value: 1 }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="BlixardVmFenced", vm="db"}', value: 1 }
      - expr: *firing
        eval_time: 40m
        exp_samples: []
