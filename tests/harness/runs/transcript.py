"""Describes what happened in a story, for whoever has to find the cause of a violation."""

from __future__ import annotations

from tests.harness.runs.story import dumps


def transcript(record):
    """Yield the story, its requests and service calls in order of time, its histories, and its violations."""
    yield dumps(record.story)
    lines = [(started, f"down for {ended - started} ms") for started, ended in record.outages]
    for each in record.requests:
        words = " ".join(filter(None, (each.do, each.run, each.name, each.payload)))
        lines.append((each.started, f"{words} -> {each.outcome} {each.value!r:.200}"))
    for call in record.services.calls:
        took = f"{call.ended - call.started} ms" if call.ended else "ever"
        what = f"{call.service} {call.key} #{call.attempt} {call.behavior} for {took}"
        lines.append((call.started, f"  service {what}"))
    start = min((at for at, _ in lines), default=0)
    for at, line in sorted(lines, key=lambda each: each[0]):
        yield f"{at - start:7} {line}"
    for run, histories in record.histories.items():
        for generation, history in enumerate(histories):
            yield f"{run}, generation {generation}: {' '.join(map(_event, history.events[1:]))}"
    for law, detail in dict(record.violations).items():
        yield f"BROKEN {law}: {detail}"


def _event(event):
    subject = getattr(event, "path", getattr(event, "status", ""))
    subject += (
        " held" * bool(getattr(event, "held", "")) + f" {getattr(event, 'verdict', '')}".rstrip()
    )
    return f"{type(event).__name__}({subject}{'' if getattr(event, 'ok', True) else ' failed'})"
