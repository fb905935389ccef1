"""The commands for writing workflows: `init`, `check`, `test`, `lint`, `fmt`, `graph`, and the debugger."""
