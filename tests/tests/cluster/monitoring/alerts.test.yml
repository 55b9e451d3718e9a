# Unit tests of packaging/monitoring/alerts.yml, for `promtool test rules`. Each check lists all alerts
# that are firing, so it also shows that the others are silent.
rule_files:
  - ../../../../packaging/monitoring/alerts.yml
evaluation_interval: 1m

tests:
  - name: a healthy pair
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'up{job="understudy",instance="b"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 0x130
      - series: 'understudy_module_health_level{job="understudy",instance="b",module="db"}'
        values: 0x130
      - series: 'understudy_module_role{job="understudy",instance="a",module="db",role="primary"}'
        values: 1x130
      - series: 'understudy_module_role{job="understudy",instance="b",module="db",role="primary"}'
        values: 0x130
      - series: 'understudy_module_failover_enabled{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_checks_enabled{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_maintenance{job="understudy",instance="a",module="db"}'
        values: 0x130
      - series: 'understudy_application_restarts_total{job="understudy",instance="a",module="db"}'
        values: 3x130
      - series: 'understudy_backup_failures{job="understudy",instance="a",module="db"}'
        values: 0x130
      - series: 'understudy_backup_overdue{job="understudy",instance="a",module="db"}'
        values: 0x130
      - series: 'understudy_space_free_bytes{job="understudy",instance="a",module="db",name="data",kind="directory"}'
        values: 500x130
      - series: 'understudy_space_size_bytes{job="understudy",instance="a",module="db",name="data",kind="directory"}'
        values: 1000x130
      - series: 'understudy_condition{job="understudy",instance="a",code="no_quorum",level="ok"}'
        values: 1x130
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 125m
        exp_samples: []

  - name: both nodes are down, while another cluster is up
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1 0x20
      - series: 'up{job="understudy",instance="b"}'
        values: 1 0x20
      - series: 'up{job="understudy-other",instance="c"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="UnderstudyClusterDown"}', value: 1 }
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="UnderstudyClusterDown"}', value: 1 }

  - name: one node is down
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'up{job="understudy",instance="b"}'
        values: 0x20
      - series: 'up{job="unrelated",instance="c"}'
        values: 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="UnderstudyNodeDown"}', value: 1 }

  - name: the scrape job is missing
    interval: 1m
    input_series:
      - series: 'up{job="unrelated",instance="a"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="UnderstudyNotMonitored"}', value: 1 }

  - name: a switchover, and then an outage
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 0 2 0 0 2x30
      - series: 'understudy_module_health_level{job="understudy",instance="b",module="db"}'
        values: 0 2 0 0 2x30
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleCritical"}', value: 1 }
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleCritical"}', value: 1 }

  - name: an isolated node whose peer is serving
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 2x30
      - series: 'understudy_module_health_level{job="understudy",instance="b",module="db"}'
        values: 1x30
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleDegraded"}', value: 1 }

  - name: an application that fails after every start
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1 2 1 2 1 2 1 2 1 2 1 2 1 2 1 2 1 2 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleUnstable"}', value: 1 }
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleUnstable"}', value: 1 }
          - { labels: '{alertname="UnderstudyModuleDegraded"}', value: 1 }
      - expr: *firing
        eval_time: 35m
        exp_samples: []

  - name: three switchovers
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 0 2 0 2 0 2 0x30
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="moving"}'
        values: _ 1 stale 1 stale 1 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 7m
        exp_samples: []

  - name: both nodes are in maintenance
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1x30
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="node_maintenance"}'
        values: 1x30
      - series: 'understudy_module_role{job="understudy",instance="a",module="db",role="primary"}'
        values: 0x30
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleDegraded"}', value: 1 }

  - name: a module has failed to load
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="module_not_loaded",level="critical"}'
        values: 1x30
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleNotLoaded"}', value: 1 }

  - name: two primaries
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_role{job="understudy",instance="a",module="db",role="primary"}'
        values: 1x20
      - series: 'understudy_module_role{job="understudy",instance="b",module="db",role="primary"}'
        values: 0 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples: []
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="UnderstudySplitBrain"}', value: 1 }

  - name: two clusters have a module of the same name
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_role{job="understudy",instance="a",module="db",role="primary"}'
        values: 1x20
      - series: 'understudy_module_role{job="understudy-other",instance="c",module="db",role="primary"}'
        values: 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: []

  - name: the application restarts, and later the daemon
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_application_restarts_total{job="understudy",instance="a",module="db"}'
        values: 0x4 1x30 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="UnderstudyApplicationRestarted"}', value: 1 }
      - expr: *firing
        eval_time: 40m
        exp_samples: []

  - name: failover off is forgotten, and each daemon restarts meanwhile
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="failover_off"}'
        values: 1x130
      - series: 'understudy_module_failover_enabled{job="understudy",instance="a",module="db"}'
        values: 0x20 stale 0x100
      - series: 'understudy_module_failover_enabled{job="understudy",instance="b",module="db"}'
        values: 0x40 stale 0x100
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="UnderstudyFailoverOff"}', value: 1 }

  - name: checks off is forgotten
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="checks_off"}'
        values: 1x130
      - series: 'understudy_module_checks_enabled{job="understudy",instance="a",module="db"}'
        values: 0x130
      - series: 'understudy_condition{job="understudy",instance="a",code="checks_off",level="warning",module="db"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="UnderstudyChecksOff"}', value: 1 }

  - name: the maintenance of a module is forgotten
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="maintenance"}'
        values: 1x130
      - series: 'understudy_module_maintenance{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="maintenance",level="warning",module="db"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 119m
        exp_samples: []
      - expr: *firing
        eval_time: 120m
        exp_samples:
          - { labels: '{alertname="UnderstudyModuleInMaintenance"}', value: 1 }

  - name: the maintenance of a node is forgotten
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_module_health_level{job="understudy",instance="a",module="db"}'
        values: 1x130
      - series: 'understudy_module_health_info{job="understudy",instance="a",module="db",code="node_maintenance"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="node_maintenance",level="warning"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 119m
        exp_samples: []
      - expr: *firing
        eval_time: 120m
        exp_samples:
          - { labels: '{alertname="UnderstudyNodeInMaintenance"}', value: 1 }

  - name: a backup fails, and the next one succeeds
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_backup_failures{job="understudy",instance="a",module="db"}'
        values: 1x20 0x20
      - series: 'understudy_condition{job="understudy",instance="a",code="backup_failed",level="warning",module="db"}'
        values: 1x20 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="UnderstudyBackupFailed"}', value: 1 }
      - expr: *firing
        eval_time: 21m
        exp_samples: []

  - name: a backup is overdue
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_backup_overdue{job="understudy",instance="a",module="db"}'
        values: 1x30
      - series: 'understudy_condition{job="understudy",instance="a",code="backup_failed",level="warning",module="db"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="UnderstudyBackupOverdue"}', value: 1 }

  - name: the configuration drifts
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="config_not_applied",level="warning"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="config_differs",level="warning",module="db"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="UnderstudyConfigurationDrift"}', value: 2 }

  - name: a disk fills up
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_space_free_bytes{job="understudy",instance="a",module="db",name="data",kind="directory"}'
        values: 100x19 99x19 19x20
      - series: 'understudy_condition{job="understudy",instance="a",code="space_low",level="warning",module="db",node="a"}'
        values: _x20 1x40
      - series: 'understudy_condition{job="understudy",instance="a",code="space_low",level="warning",module="db",node="b",acknowledged="true"}'
        values: 1x130
      - series: 'understudy_space_size_bytes{job="understudy",instance="a",module="db",name="data",kind="directory"}'
        values: 1000x130
      - series: 'understudy_space_free_bytes{job="understudy",instance="a",module="db",name="image",kind="thick_image"}'
        values: 1x130
      - series: 'understudy_space_size_bytes{job="understudy",instance="a",module="db",name="image",kind="thick_image"}'
        values: 1000x130
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
        exp_samples: []
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="UnderstudySpaceLow"}', value: 1 }
      - expr: *firing
        eval_time: 41m
        exp_samples:
          - { labels: '{alertname="UnderstudySpaceLow"}', value: 1 }
          - { labels: '{alertname="UnderstudySpaceExhausted"}', value: 1 }

  - name: warnings without a rule of their own
    interval: 1m
    input_series:
      - series: 'up{job="understudy",instance="a"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="port_unavailable",level="warning",node="a"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="network_failed",level="warning"}'
        values: 1x130
      - series: 'understudy_condition{job="understudy",instance="a",code="restore_preserved",level="ok",module="db"}'
        values: 1x130
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="UnderstudyNeedsAttention"}', value: 2 }
