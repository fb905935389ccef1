"""What a caller can ask, and what it gets back. Nodes, clients, the API and the console share all of it.

Nothing here imports the node (`raftoral.runtime`). The modules of each item import only those of later items.

- `blocking`, `facade`, `run_handle`: the public methods, without and with an event loop; the handle of one run.
- `many_starts`: the batches of ``start_many``.
- `operations/`: one declaration for each call, from which HTTP, gRPC and the clients are derived.
- `waiting_callers`: why a caller still waits for a result, or cannot get it.
- `explanations`, `pagination`: the state of a run in words; pages of runs and their cursors.
- `views`, `canary_views`, `worker_views`: results as plain values.
- `call_views`: the callers of a version, and warnings about their calls.
- `secrecy`: which fields of a view are secret.
- `park_codes`: stable words for why a run is *parked*, that is, blocked until code or a person changes something.
- `peer_records`: reading and writing the messages between nodes of different releases.
"""
