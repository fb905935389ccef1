"""Effects, histories, and the interpreter that replays a workflow against its history."""
