"""How errors are classified, stored in a history, and raised again in a replay.

- `failures`: an exception as stored data, and back. Start there.
- `tracebacks`, `frames`: the stored traceback; which frames are the application's.
- `outcomes`, `error_kinds`: whether a failed attempt may have done its work; the finer kinds that decide on a retry.
- `client_errors`, `resends`: what both know about the errors of client libraries; whether one has resent a request.
- `retry_delay`: the delay that an error requests.
"""
