"""Editing the `log` statements of a program changes none of its steps."""

import pytest

from raftoral.testing import replay, run, rwf

SOURCE = """
activity shop.send(n: int) -> int timeout 5s
workflow post version 1 () -> int {
  var total = 0
  #LOG
  for n in [1, 2] {
    total = total + n
    #LOG
  }
  if total > 0 {
    while total < 5 max 9 {
      total = total + 1
      #LOG
    }
  }
  for n in [3] {
    for m in [4] {
      total = total + m
      #LOG
    }
    for m in [n] { compute shop.send(m) }
  }
  while total < 10 max 9 {
    compute sent = shop.send(total)
    total = total + sent
  }
  for n in [5, 6] parallel {
    compute shop.send(n)
    #LOG
  }
  return total
}
"""


@pytest.mark.sampled
@pytest.mark.parametrize(("old", "new"), [("", 'log "a"'), ('log "a"', ""), ('log "a"', 'log "b"')])
def test_a_history_replays_on_other_log_statements(tmp_path, old, new):
    """Also where one is the only effect of a loop that precedes another loop of its name."""
    for name, line in ("old", old), ("new", new):
        (tmp_path / f"{name}.rwf").write_text(SOURCE.replace("#LOG", line))
    tested = run(rwf(tmp_path / "old.rwf"), mocks={"shop.send": 1})
    assert (tested.result, len(tested.log)) == (10, 8 if old else 0)
    tested.save(tmp_path / "run.rhx")
    replay(tmp_path / "run.rhx", rwf(tmp_path / "new.rwf"))
