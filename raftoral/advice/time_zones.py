"""Warns of a schedule that ignores a Django project's time zone. It never imports Django.

A project has ``TIME_ZONE = "Europe/Berlin"``, and a schedule for 09:00 without a ``zone``. That schedule fires at 09:00
UTC, which is probably not what its author means.
"""

from __future__ import annotations

import sys
from typing import Final


class _Default(str):
    """A string whose identity tells an omitted zone from an explicit "UTC"."""

    __slots__ = ()


DEFAULT_ZONE: Final[str] = _Default("UTC")
"""The zone of a schedule whose creator has named none."""


def zone_advice(when: str, zone: str) -> str:
    """Return the warning for a schedule with the times ``when``; empty if it needs none."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    # The author has chosen a zone, or this is no Django project.
    if zone is not DEFAULT_ZONE or settings is None or not settings.configured:
        return ""
    # The project is in UTC too, or the schedule is an interval such as "every 5m", which no zone changes.
    if settings.TIME_ZONE in (None, "UTC", "Etc/UTC") or when.lstrip().lower().startswith("every"):
        return ""
    return (
        f"its times are in UTC, not in the project's TIME_ZONE; for {settings.TIME_ZONE}, pass that as `zone` or "
        "--zone. Pass UTC to keep these times"
    )
