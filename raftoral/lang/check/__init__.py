"""The checker: resolves names, infers types, checks where effects are allowed, and generates the IR.

IR is the intermediate representation that nodes store and run: nested lists; see `raftoral.lang.ir`.
"""
