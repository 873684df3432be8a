# For `promtool test rules`. Each series has one value per minute, from time 0.
rule_files: [../../examples/monitoring/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a restart is no alarm, but a server that stays down is
    interval: 1m
    input_series:
      - { series: 'up{job="paramserver", instance="a"}', values: 1 0 1 1 0x10 }
      - { series: 'up{job="other", instance="b"}', values: 0x14 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[5m])', eval_time: 5m, exp_samples: [] }
    alert_rule_test:
      - alertname: ParamserverDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: paramserver, instance: a, severity: critical }
            exp_annotations:
              summary: The server at a has ended, hangs or cannot be reached.
              description: Read its log. A server with --state continues its job when it starts again.

  - name: healthy servers raise no alarm
    interval: 1m
    input_series:
      # Its last job ended long ago.
      - { series: 'paramserver_steps_total{instance="idle"}', values: 500x120 }
      - { series: 'paramserver_job_state{instance="idle", state="done"}', values: 1x120 }
      - { series: 'paramserver_job_state{instance="idle", state="train"}', values: 0x120 }
      - { series: 'paramserver_disk_failing{instance="idle"}', values: 0x120 }
      - { series: 'paramserver_snapshot_timestamp_seconds{instance="idle"}', values: 0x120 }
      - { series: 'paramserver_snapshot_interval_seconds{instance="idle"}', values: 30x120 }
      # Its job has no snapshots, and the server restarts once.
      - { series: 'paramserver_steps_total{instance="unsaved"}', values: 0+9x60 0+9x59 }
      - { series: 'paramserver_job_state{instance="unsaved", state="train"}', values: 1x120 }
      - { series: 'paramserver_disk_failing{instance="unsaved"}', values: 0x120 }
      # Its job takes one snapshot a day.
      - { series: 'paramserver_steps_total{instance="daily"}', values: 0+9x120 }
      - { series: 'paramserver_snapshot_timestamp_seconds{instance="daily"}', values: 0x120 }
      - { series: 'paramserver_snapshot_interval_seconds{instance="daily"}', values: 86400x120 }
      # After an idle hour, a job reads its data for ten minutes. One snapshot fails.
      - { series: 'paramserver_steps_total{instance="late"}', values: 0x70 1+1x49 }
      - { series: 'paramserver_job_state{instance="late", state="statistics"}', values: 0x60 1x9 0x49 }
      - { series: 'paramserver_job_state{instance="late", state="train"}', values: 0x70 1x49 }
      - { series: 'paramserver_disk_failing{instance="late"}', values: 0x90 1 0x28 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: [] }

  - name: a job stalls in training, or never gets a worker
    interval: 1m
    input_series:
      - { series: 'paramserver_steps_total{instance="a"}', values: 0+9x5 45x30 }
      - { series: 'paramserver_job_state{instance="a", state="train"}', values: 1x36 }
      - { series: 'paramserver_steps_total{instance="b"}', values: 0x36 }
      - { series: 'paramserver_job_state{instance="b", state="statistics"}', values: 1x36 }
    alert_rule_test:
      - alertname: ParamserverJobStalled
        eval_time: 26m
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations:
              summary: The job at a has completed no step for at least 15 minutes.
              description: &stalled "`paramserver status` shows what it waits for."
          - exp_labels: { instance: b, severity: warning }
            exp_annotations:
              summary: The job at b has completed no step for at least 15 minutes.
              description: *stalled

  - name: a disk is full, or hangs
    interval: 1m
    input_series:
      - { series: 'paramserver_disk_failing{instance="full"}', values: 0x60 1x10 }
      - { series: 'paramserver_disk_failing{instance="hung"}', values: 0x70 }
      - { series: 'paramserver_steps_total{instance="hung"}', values: 0+9x70 }
      - { series: 'paramserver_snapshot_timestamp_seconds{instance="hung"}', values: 0x70 }
      - { series: 'paramserver_snapshot_interval_seconds{instance="hung"}', values: 30x70 }
    alert_rule_test:
      - alertname: ParamserverJobNotSaved
        eval_time: 67m
        exp_alerts:
          - exp_labels: { instance: full, severity: critical }
            exp_annotations:
              summary: The server at full does not save its job, so a crash would lose work.
              description: &unsaved "Check the disk of its state directory. `paramserver status` shows the last error."
          - exp_labels: { instance: hung, severity: critical }
            exp_annotations:
              summary: The server at hung does not save its job, so a crash would lose work.
              description: *unsaved
