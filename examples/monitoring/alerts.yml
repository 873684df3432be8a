# Alerts for `paramserver serve --metrics`. None of them fires for an idle server. See docs/operating.md.
groups:
  - name: paramserver
    rules:
      - alert: ParamserverDown
        expr: up{job="paramserver"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The server at {{ $labels.instance }} has ended, hangs or cannot be reached."
          description: Read its log. A server continues its job when it starts again.

      # Raise `for` if one step, a validation or reading the data takes longer than 15 minutes.
      - alert: ParamserverJobStalled
        expr: |
          rate(paramserver_steps_total[5m]) == 0
          and on (job, instance) paramserver_job_state{state=~"statistics|initialise|train"} == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The job at {{ $labels.instance }} has completed no step for at least 15 minutes."
          description: "`paramserver status` shows what it waits for."

      # The second condition finds a disk that hangs without an error. A job that stands still needs no new snapshot.
      - alert: ParamserverJobNotSaved
        expr: |
          paramserver_disk_failing == 1
          or (
            time() - paramserver_snapshot_timestamp_seconds > paramserver_snapshot_interval_seconds + 3600
            and rate(paramserver_steps_total[5m]) > 0
          )
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The server at {{ $labels.instance }} does not save its job, so a crash would lose work."
          description: "Check the disk of its state directory. `paramserver status` shows the last error."
