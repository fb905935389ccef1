"""The `.rwf` language: compiles source to checked IR, and runs the IR as a generator of effects.

The stages are `source`, `grammar`, `parse` (with `recovery`), `imports`, `definitions`, `check`, `ir` (validated
by `verify` when it is loaded) and `evaluate`. `compile` ties them together. No other package imports lark.

IR is the intermediate representation: the checked program as nested lists, which the cluster stores and runs.
"""
