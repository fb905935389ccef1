"""The helpers of `test_amounts.py` that other tests use too."""

from raftoral.lang.compile import Source, compile_source
from raftoral.registry.definition import rwf_definition


def definition_of(text):
    """Return the definition of the only workflow in some source code."""
    program = compile_source(Source("test.rwf", text))
    assert not program.has_errors, program.diagnostics
    return rwf_definition(program.units[0])
