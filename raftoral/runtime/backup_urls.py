"""Tells the URL of backups from a path, since one setting takes either.

    s3://shop/backups          the prefix ``backups`` in the bucket ``shop``
    /mnt/backups               a path
    s3://KEY:SECRET@shop/x     an unusable URL, which is shown as ``s3://...``
    gs://shop/backups          an unusable URL, and not a folder named ``gs:``

An unusable URL keeps only its scheme, since the rest may contain keys, and errors and logs show it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

# Anything like ``scheme:/`` counts as a URL. One slash suffices, since `Path` turns ``s3://`` into ``s3:/``. A scheme
# of one letter would be a drive of Windows. The second alternative matches a malformed scheme.
_ANY_URL: Final = re.compile(r"(?P<scheme>[a-zA-Z][a-zA-Z0-9+.-]+):/|[^/]{2,}:/")
_S3_URL: Final = re.compile(r"[sS]3://?(?P<bucket>\w[\w.-]*)(?P<key>/[^@?#\x00-\x1f]*)?")


class BackupUrl(NamedTuple):
    """The URL of an object or a prefix. ``bucket`` is None unless it is a valid URL of S3."""

    scheme: str
    bucket: str | None = None
    key: str = ""

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket or '...'}/{self.key}".rstrip("/")


def parse_url(given: str | os.PathLike[str], working_folder: str = "") -> BackupUrl | None:
    """Return the URL in a setting or an argument, or None if that is a local path.

    ``nas:/backups`` is a path if ``working_folder`` has the folder ``nas:``. Only ``s3:`` is never a folder.
    """
    text = os.fspath(given).replace(os.sep, "/")
    if found := _S3_URL.fullmatch(text):
        # Normalize the key like a path. A key with ``..`` is unusable.
        parts = [part for part in (found["key"] or "").split("/") if part not in ("", ".")]
        return (
            BackupUrl("s3") if ".." in parts else BackupUrl("s3", found["bucket"], "/".join(parts))
        )
    if found := _ANY_URL.match(text):
        first = text.partition("/")[0]
        # An existing folder with a name such as ``nas:`` makes the text a path after all.
        if first.lower() != "s3:" and os.path.isdir(Path(working_folder, first)):  # noqa: PTH112
            return None
        # Without a valid scheme, report it as an invalid URL of S3.
        return BackupUrl((found["scheme"] or "s3").lower())
    return None
