"""Programs that use every effect and raise every run-time error."""

from __future__ import annotations

EFFECTS = """
record Job { id: string  tries: int = 3 }
error Broken { part: string }
activity shop.find(id: string, limit: int = 2) -> list<string> raises Broken timeout 5s
activity shop.ping() timeout 1s

workflow w version 1 (id: string) -> string {
  signal go(by: string, ok: bool = true)
  checkpoint status = "new"
  let job = Job(id: id)
  compute found: list<string> = shop.find(limit: 7, id: job.id)
    retry 4 backoff 1s..1m factor 1.5 jitter 20% on Broken, Timeout
  compute shop.ping()
  status = "found {len(found)}"
  sleep 1h
  sleep 250ms
  await go as who timeout 2h else { return "nobody" }
  for item in found {
    log "{item} by {who.by}"
    checkpoint seen = item
    seen = upper(item)
    for item2 in [1] { compute shop.ping() timeout 9s }
    while seen == "A" max 3 { compute shop.ping() seen = "" }
  }
  for item in found { compute shop.ping() }
  for item in found { let _pure = item }
  for item in found { compute shop.ping() }
  return "{status} {job.tries}"
}
"""
FAILING = """
error Declined { code: string }
error Other
activity pay.charge() -> string raises Declined, Other timeout 1s
activity pay.undo(code: string) timeout 1s

workflow w version 1 () -> string raises Declined {
  try {
    try {
      compute paid = pay.charge()
      return "paid {paid}"
    } catch Declined as e {
      compute pay.undo(e.code)
      if e.attempts > 2 { fail e }
      return "{e.name} {e.code} {e.message}"
    } catch Timeout, Other as e {
      return "other {e.name}"
    } finally {
      log "settled"
    }
  } catch as e {
    return "caught {e.name}"
  }
}
"""
