// Words by which readers look for a section, and which its text does not need. The search adds them to that text.
// A word that means the same on every page belongs to the SYNONYMS of ranking.js.
"use strict";

const KEYWORDS = {
  "docs/tutorial/tutorial.html": "getting started, quickstart, install",
  "docs/write/tasks.html": "background job, standalone activity, fire and forget",
  "docs/write/python.html#control-flow-conditions-loops-and-dependencies-between-steps": "DAG, sequence",
  "docs/write/python.html#start-a-workflow-and-get-its-result": "fire and forget",
  "docs/write/python.html#durable-timers-wait-for-days-or-until-a-date": "sleep, delay between steps, worker",
  "docs/write/python.html#logging-and-environment-variables": "configuration, feature flags",
  "docs/write/errors.html#catch-a-non-retryable-error": "custom exception",
  "docs/write/timeouts.html": "maximum attempts, exponential backoff",
  "docs/write/messages.html#send-a-signal-to-a-running-workflow": "correlate an event",
  "docs/write/messages.html#updates": "synchronous request and response",
  "docs/write/messages.html#callbacks-async-completion-by-a-token": "task token, external system, complete a step, webhook",
  "docs/test/test.html": "unit test, pytest",
  "docs/test/test.html#mock-activities": "test a failure or a retry, assert that a step was called",
  "docs/test/test.html#test-an-activity-in-isolation": "unit test",
  "docs/write/state.html": "progress, custom status",
  "docs/write/parallel.html": "fork and join",
  "docs/write/sagas.html": "rollback, undo previous steps when a later one fails",
  "docs/write/schedules.html": "recurring cron job, timezone, duplicates, multiple instances",
  "docs/write/schedules.html#test-a-schedule": "logical date",
  "docs/write/schedules.html#overlapping-failed-and-missed-runs": "prevent overlapping runs, cron job timeout, downtime, disable catchup, coalesce",
  "docs/integrate/transactions.html#start-or-signal-in-your-transaction": "transactional outbox, dual write, enqueue a task after the commit",
  "docs/ship/changes.html": "change a running workflow",
  "docs/ship/changes.html#keep-texts-out-of-workflows": "fewer versions",
  "docs/operate/checklist.html": "best practices, high availability, disaster recovery",
  "docs/operate/checklist.html#hardware-requirements-and-sizing": "RAM",
};
