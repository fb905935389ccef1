"""Warns of a schedule that ignores a Django project's time zone. It never imports Django."""

from __future__ import annotations

import sys
from typing import Final


class _Default(str):
    __slots__ = ()


DEFAULT_ZONE: Final[str] = _Default("UTC")
"""The zone of a schedule whose creator has named none."""


def zone_advice(when: str, zone: str) -> str:
    """Say that a schedule does not follow the project's ``TIME_ZONE``; empty if that makes no difference."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if zone is not DEFAULT_ZONE or settings is None or not settings.configured:
        return ""
    if settings.TIME_ZONE in (None, "UTC", "Etc/UTC") or when.lstrip().lower().startswith("every"):
        return ""
    return (
        f"its times are in UTC, not in the project's TIME_ZONE; for {settings.TIME_ZONE}, pass that as `zone` or "
        "--zone. Pass UTC to keep these times"
    )
