"""Why a `.rwf` version differs from the deployed one, and when it does not."""

from dataclasses import replace

from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.lang.verify import decode
from raftoral.registry.definition import changed_children, is_same_program, rwf_definition

TEXT = """
error Refused { status: int }
workflow fetch version 1 () -> string raises Refused
workflow sync version 1 () -> bool {
  try {
    call fetch()
    return false
  } catch Refused as e {
    return e.status == 429
  }
}
"""


def definition(text):
    """Compile the workflow `sync`."""
    return rwf_definition(compile_source(Source("w.rwf", text)).units[0])


def test_a_version_that_was_compiled_without_the_errors_of_its_children_is_the_same():
    """Release 0.4 left them out. The file may have gained a test since, but no other change."""
    new = definition(TEXT)
    old = replace(new, ir=replace(decode(new.ir), errors=[]).encode(), text_hash="other")
    assert is_same_program(old, new)
    assert not is_same_program(old, definition(TEXT.replace("429", "503")))
    assert not is_same_program(new, definition(TEXT.replace("status: int", "status: int = 0")))


def test_a_new_version_of_a_child_is_named():
    """It changes the parent, whose own text is unchanged."""
    newer = definition(TEXT.replace("fetch version 1", "fetch version 2"))
    assert changed_children(definition(TEXT), newer) == [("fetch", 1, 2)]
