"""Where this Raftoral was installed from, by the installer's record (PEP 610).

`raftoral init` writes a project that must install the same Raftoral in CI and in its image. It can name an index or a
URL. For a clone or a local file, the project has to commit a wheel instead (`VENDORED_WHEEL`).
"""

from __future__ import annotations

import json
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode, urlsplit

from raftoral import __version__

ROOT: Final = Path(__file__).parents[3]
"""The folder that has the package: ``site-packages``, or a clone."""
FROM_INDEX: Final = f"raftoral>={__version__}"
PURE_TAG: Final = "py3-none-any"
VENDORED_WHEEL: Final = f"vendor/raftoral-{__version__}-{PURE_TAG}.whl"
_PORTABLE_SCHEMES: Final = ("http", "https", "git+http", "git+https", "git+ssh")
"""The remote sources that both pip and uv install from."""


def installed_distribution() -> Distribution | None:
    """Return the distribution of the running code, or None if that runs from a clone."""
    return next(iter(distributions(name="raftoral", path=[str(ROOT)])), None)


def portable_requirement() -> str | None:
    """Return a requirement that installs this Raftoral on other machines, or None if there is none."""
    distribution = installed_distribution()
    if distribution is None:
        return None
    try:
        record = distribution.read_text("direct_url.json")
        # Installers write this record only for an installation from a URL or a path.
        return FROM_INDEX if record is None else _pinned(json.loads(record))
    except ValueError, LookupError, TypeError, AttributeError:
        return None  # A damaged record names no source.


def _pinned(record: dict[str, Any]) -> str | None:
    """Return a requirement for the exact commit or archive in a ``direct_url.json``; None if it is not portable."""
    url = urlsplit(record["url"])
    is_platform_wheel = url.path.endswith(".whl") and not url.path.endswith(f"{PURE_TAG}.whl")
    # Other machines cannot use a local path, and may not fit a wheel for one platform. A query may hold a token, and
    # the URL may not work without it.
    if not url.hostname or url.query or is_platform_wheel:
        return None
    vcs = record.get("vcs_info")
    if (f"{vcs['vcs']}+{url.scheme}" if vcs else url.scheme) not in _PORTABLE_SCHEMES:
        return None
    # The requirement is committed, so drop the credentials. SSH needs its user name, such as "git".
    _credentials, _, host = url.netloc.rpartition("@")
    if url.scheme == "ssh" and url.username:
        host = f"{url.username}@{host}"
    address, fragment = f"{url.scheme}://{host}{url.path}", {}
    if vcs:
        address = f"{vcs['vcs']}+{address}@{vcs['commit_id']}"
    elif digest := record["archive_info"].get("hashes", {}).get("sha256"):
        fragment["sha256"] = digest
    if folder := record.get("subdirectory"):
        fragment["subdirectory"] = folder
    if fragment:
        address += f"#{urlencode(fragment, safe='/')}"
    return f"raftoral @ {address}"
