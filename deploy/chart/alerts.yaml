# The rules of the PrometheusRule. $JOB becomes the selector of the release's pods.
- alert: RaftoralDown
  expr: up{$JOB} == 0 or absent(up{$JOB})
  for: 2m
  labels: {severity: critical}
  annotations: {summary: "A node is down, or cannot check the token because it has no majority."}
- alert: RaftoralError
  expr: max by (job, code) (raftoral_warnings{$JOB, severity="error"}) > 0
  for: 2m
  labels: {severity: critical}
  annotations: {summary: "raftoral doctor reports {{ $labels.code }}."}
- alert: RaftoralWarning
  expr: max by (job, code) (raftoral_warnings{$JOB, severity="warning"}) > 0
  for: 10m
  labels: {severity: warning}
  annotations: {summary: "raftoral doctor reports {{ $labels.code }}."}
- alert: RaftoralRunsParked
  expr: sum by (job) (raftoral_runs{$JOB, status="parked"}) > 0
  for: 5m
  labels: {severity: warning}
  annotations: {summary: "Runs wait for a person; see raftoral attention."}
- alert: RaftoralRunsHeld
  expr: sum by (job, workflow) (raftoral_held_runs{$JOB}) > 0
  for: 2m
  labels: {severity: warning}
  annotations: {summary: "Steps of {{ $labels.workflow }} need a verdict; see raftoral attention."}
- alert: RaftoralStepsRetrying
  expr: max by (job) (raftoral_warnings{$JOB, code="steps_retrying"}) > 0
  for: 1m
  labels: {severity: warning}
  annotations: {summary: "Steps have been retried for 15 minutes; see raftoral attention."}
- alert: RaftoralCountsIncomplete
  expr: raftoral_scrape_complete{$JOB} == 0
  for: 5m
  labels: {severity: warning}
  annotations: {summary: "Runs or queues cannot be counted, so their sums are too low."}
- alert: RaftoralCommitsSlow
  expr: histogram_quantile(0.99, rate(raftoral_commit_seconds_bucket{$JOB}[5m])) > 0.5
  for: 10m
  labels: {severity: warning}
  annotations: {summary: "A disk or the network is slow."}
- alert: RaftoralOutboxLag
  expr: max by (job, target) (raftoral_outbox_lag_seconds{$JOB}) > 60
  for: 2m
  labels: {severity: warning}
  annotations: {summary: "A committed start or signal is not delivered, or the outbox cannot be read."}
- alert: RaftoralBackgroundFailing
  expr: raftoral_background_failing_seconds{$JOB} > 60
  for: 2m
  labels: {severity: warning}
  annotations: {summary: "Background work on another system fails or hangs; see raftoral doctor."}
