# Prometheus alerting rules for understudy. See docs/monitoring.md.
#
# Scrape each cluster in a job of its own, whose name begins with "understudy". Rules aggregate over
# the nodes of a job where possible, so that the restart of one daemon does not reset their timers.
groups:
  - name: understudy-availability
    rules:
      - alert: UnderstudyClusterDown
        expr: max by (job) (up{job=~"understudy.*"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node of {{ $labels.job }} can be scraped"
          description: "Check the nodes, and the error on the Targets page of Prometheus."

      - alert: UnderstudyNodeDown
        expr: up{job=~"understudy.*"} == 0 and on (job) up == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "Check the node's power, network and daemon."

      - alert: UnderstudyNotMonitored
        expr: absent(up{job=~"understudy.*"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus has no understudy targets"
          description: "Add a scrape job whose name begins with `understudy`."

      # An isolated node reports a critical level although its peer is serving, hence the minimum.
      - alert: UnderstudyModuleCritical
        expr: min by (job, module) (understudy_module_health_level) == 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.module }}, or some of its data, is not available to its clients"
          description: "`understudy status {{ $labels.module }}` shows the cause and the next step."

      # An application that fails after every start never stays critical for a minute. Switchovers
      # alone, whose code is `moving`, do not count.
      - alert: UnderstudyModuleUnstable
        expr: |
          changes((min by (job, module) (understudy_module_health_level) == bool 2)[15m:15s]) >= 5
          and on (job, module) last_over_time(
            (
              understudy_module_health_level == 2
              unless on (job, instance, module) understudy_module_health_info{code="moving"}
            )[15m:15s]
          )
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.module }} has been unavailable three times in 15 minutes"
          description: "`understudy log {{ $labels.module }}` shows the cause."

      # Such a module has no series of its own.
      - alert: UnderstudyModuleNotLoaded
        expr: max by (job, instance) (understudy_condition{code="module_not_loaded"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} could not load a module"
          description: "The service may be down. `understudy config check` shows the error."

      # Two primaries that cannot reach each other each report only a warning.
      - alert: UnderstudySplitBrain
        expr: sum by (job, module) (understudy_module_role{role="primary"}) > 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Both nodes are primary for {{ $labels.module }}"
          description: "The copies are diverging. Stop the module on one node, and repair the network."

      - alert: UnderstudyApplicationRestarted
        expr: sum by (job, module) (increase(understudy_application_restarts_total[15m])) > 0
        labels: { severity: info }
        annotations:
          summary: "The application of {{ $labels.module }} was restarted"
          description: "`understudy log {{ $labels.module }}` shows the cause."

  - name: understudy-protection
    rules:
      # States that an operator has requested have longer delays below, unless a mirror has no primary.
      - alert: UnderstudyModuleDegraded
        expr: |
          (
            max by (job, module) (
              understudy_module_health_level > 0
              unless on (job, instance, module)
              understudy_module_health_info{code=~"failover_off|checks_off|maintenance|node_maintenance|backup_failed|space_low|drift|hosts_differ"}
            )
            or max by (job, module) (understudy_module_role{role="primary"}) == 0
          )
          unless on (job, module) ALERTS{alertname="UnderstudyModuleCritical", alertstate="firing"}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.module }} is stopped, is not fully protected or has a warning"
          description: "`understudy status {{ $labels.module }}` shows the cause and the next step."

      - alert: UnderstudyFailoverOff
        expr: min by (job, module) (understudy_module_failover_enabled) == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Automatic failover of {{ $labels.module }} has been off for an hour"
          description: "Run `understudy failover on {{ $labels.module }}`."

      - alert: UnderstudyChecksOff
        expr: min by (job, module) (understudy_module_checks_enabled) == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The health checks of {{ $labels.module }} have been off for an hour"
          description: "Run `understudy checks on {{ $labels.module }}`."

      - alert: UnderstudyModuleInMaintenance
        expr: max by (job, module) (understudy_module_maintenance) == 1
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.module }} has been in maintenance for two hours"
          description: "Run `understudy maintenance off {{ $labels.module }}` when the work is done."

      - alert: UnderstudyNodeInMaintenance
        expr: max by (job) (understudy_condition{code="node_maintenance"})
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "A node of {{ $labels.job }} has been in maintenance for two hours"
          description: "Run `understudy maintenance off --node NODE` when the work is done."

      - alert: UnderstudyBackupFailed
        expr: max by (job, module) (understudy_backup_failures) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The last scheduled backup of {{ $labels.module }} has failed"
          description: "`understudy status {{ $labels.module }}` shows the error."

      - alert: UnderstudyBackupOverdue
        expr: max by (job, module) (understudy_backup_overdue) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A scheduled backup of {{ $labels.module }} has not started"
          description: "A scheduled backup needs a secondary that is in sync."

      - alert: UnderstudyConfigurationDrift
        expr: |
          max by (job, module, code) (
            understudy_condition{acknowledged!="true", code=~"config_differs|config_invalid|config_not_applied|drift|hosts_differ"}
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The configuration of {{ $labels.job }} differs or is not in effect ({{ $labels.code }})"
          description: "`understudy status` and `understudy config diff` show the differences."

      - alert: UnderstudySpaceLow
        expr: max by (job, module, node) (understudy_condition{acknowledged!="true", code="space_low"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A file system of {{ or $labels.module $labels.job }} is nearly full on {{ $labels.node }}"
          description: "`understudy status` names it. Free space, or grow the file system or the volume."

      # A thick image is allocated in advance, so its disk may be nearly full.
      - alert: UnderstudySpaceExhausted
        expr: understudy_space_free_bytes{kind!="thick_image"} / understudy_space_size_bytes < 0.02
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.module }}/{{ $labels.name }} has {{ $value | humanizePercentage }} free on {{ $labels.instance }}"
          description: "Free space now. Writes or replication fail when the file system is full."

      # Every warning that no other rule covers, including future ones. The warnings of a module also
      # raise its level, for which the rules above apply.
      - alert: UnderstudyNeedsAttention
        expr: |
          max by (job, node, code) (
            understudy_condition{
              level!="ok", acknowledged!="true", module="",
              code!~"node_maintenance|module_not_loaded|space_low",
              code!~"config_differs|config_invalid|config_not_applied"
            }
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ or $labels.node $labels.job }} has a warning with the code `{{ $labels.code }}`"
          description: "`understudy status` shows the details and the next step."
