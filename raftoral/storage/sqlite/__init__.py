"""The storage engine that needs only the standard library. `docs/design/sqlite.md` explains its design."""
