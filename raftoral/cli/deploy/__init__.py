"""The commands that deploy code, manage its versions, and check that runs replay on it."""
