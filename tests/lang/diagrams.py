"""A program with every shape that a diagram can have."""

from __future__ import annotations

EVERYTHING = """
activity a.b(x: int) -> int timeout 1s
activity a.c(x: int) timeout 1s
workflow child version 1 (x: int) -> int { return x }
workflow everything version 1 (x: int, words: list<string>) -> int {
  signal go(by: string)
  update change(x: int) -> int
  query state -> int = cell
  checkpoint cell = (x + 1) * 2
  var local = 0
  local = (cell - 1) // 2
  cell = 3
  saga {
    compute one = a.b(
      x,  # a comment
      )
      retry 3 backoff 1s..2s
      timeout 5s
      compensate a.c(one) retry 2
    call two = child version 1 (x: one)
    start three = child version 1 (x: two)
    if two > 3 { undo }
  }
  callback answer: int timeout 1h
  await answer as reply
  await go as gone timeout 1d else { log "nobody" }
  if x == 1 { sleep 1s } else if x == 2 { sleep until self.started } else { log "no" }
  if x == 1 { log "1" } else if x == 2 { log "2" } else if x == 3 { log "3" } else { log "4" }
  match x { case 1 | 2 { log "few" } case n if n > 9 { log "many" } case _ { log "some" } }
  for i, word in words by word parallel limit 3 collect made { give word }
  for word in words { if word == "stop" { break } continue }
  while local < 3 max 9 { local = local + 1 }
  parallel limit 2 as both { branch left { give 1 } branch right { log "right" } }
  race as first { on go as g { log g.by } after 2d { log "late" } branch side { give 2 } }
  try { fail "no" } catch Timeout, Failed as e { log e.message } catch { log "other" }
    finally { log "done" }
  try { log "tried" } finally { log "always" }
  require x > 0 else "x is {x}"
  if x > 100 { restart with (x: 1, words: words) }
  return cell
}
"""
