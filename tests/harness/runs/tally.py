"""Counts what each law judges and what it excuses, so that a law cannot become empty unnoticed.

A *subject* is what a law gives one verdict on, such as a step, a message or a request.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict

JUDGED, EXCUSED, SKIPPED = "judged", "excused", "skipped"


def law_name(namespace, function):
    """Return ``module.function`` if that function of a module's ``namespace`` is a law, or else None."""
    if function.startswith("check_") or namespace.get(function) in namespace.get("LAWS", ()):
        return f"{namespace['__name__'].rpartition('.')[2]}.{function}"
    return None


def _calling_law():
    frame = sys._getframe()
    while not (law := law_name(frame.f_globals, frame.f_code.co_name)):
        frame = frame.f_back
    return law


class Tally(Counter):
    """Counts by law, verdict and reason. Each method counts for the law that calls it, also through helpers."""

    def judges(self, **exemptions):
        """Count one subject. Return True, unless one of the exemptions is true; the first of these is counted."""
        reason = next(filter(exemptions.get, exemptions), "")
        self[_calling_law(), EXCUSED if reason else JUDGED, reason] += 1
        return not reason

    def judged(self, subjects):
        """Yield subjects that have no exemption, and count them."""
        for subject in subjects:
            self.judges()
            yield subject

    def skips(self, **reasons):
        """Return whether one of the reasons is true, and count it. Use it only if a run or story lacks the evidence."""
        if reason := next(filter(reasons.get, reasons), ""):
            self[_calling_law(), SKIPPED, reason] += 1
        return bool(reason)

    def table(self, laws):
        """Yield a line for each law, with the reasons for what it has not judged."""
        sums, reasons = Counter(), defaultdict(list)
        for (law, verdict, reason), count in self.most_common():
            sums[law, verdict] += count
            if reason:
                reasons[law].append(f"{reason.replace('_', ' ')} {count:,}")
        yield f"{'law':50}{JUDGED:>9}{EXCUSED:>9}{SKIPPED:>9}"
        for law in laws:
            counts = "".join(f"{sums[law, each]:9,}" for each in (JUDGED, EXCUSED, SKIPPED))
            yield f"{law:50}{counts}  {', '.join(reasons[law])}".rstrip()
