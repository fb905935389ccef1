"""Reads CPython's bytecode to learn what the application's code will do next, without running it.

- `cleanup`: is a suspended generator in a `finally` block, which a cancellation must not interrupt?
- `escapes`: will the exception that it is cleaning up after leave the workflow?
- `lookahead`: for which message will it wait last? It uses `expressions`, `evaluation` and `reach`.
- `discarded`: is the result of a call thrown away?

docs/design/cpython.md lists what each module assumes, and which test checks that on a new Python.
"""
