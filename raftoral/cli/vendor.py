"""``python -m raftoral.cli.vendor`` puts a wheel of this Raftoral into ``vendor/``."""

# A project from `raftoral init` must install the same Raftoral in CI and in its image. If this one came from a clone or
# a local file, no requirement could name it there, so the project commits a wheel. The docstring above is the help.

from __future__ import annotations

import argparse
import subprocess
import sys
from base64 import urlsafe_b64encode
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from raftoral import __version__
from raftoral.cli.shared import origin

_INFO: Final = f"raftoral-{__version__}.dist-info"
_CONTENTS: Final = (
    *("raftoral/", "raftoral_repl/"),
    *(f"{_INFO}/METADATA", f"{_INFO}/entry_points.txt", f"{_INFO}/licenses/"),
)
"""The prefixes of the installed files that go into the wheel. ``WHEEL`` and ``RECORD`` are written anew."""
_WHEEL: Final = (
    f"Wheel-Version: 1.0\nGenerator: raftoral\nRoot-Is-Purelib: true\nTag: {origin.PURE_TAG}\n"
)


def write_wheel(wheel: Path) -> None:
    """Write the wheel from the installed files, since their source may have changed or gone.

    If this code runs from a clone, there are no such files, and pip builds the wheel.
    """
    wheel.parent.mkdir(exist_ok=True)
    distribution = origin.installed_distribution()
    if distribution is None or not distribution.files:
        _build(wheel.parent)
        return
    files = {
        str(file): file.read_binary()
        for file in distribution.files
        if str(file).startswith(_CONTENTS) and file.suffix != ".pyc"
    }
    files[f"{_INFO}/WHEEL"] = _WHEEL.encode()
    record = ""
    with ZipFile(wheel, "w") as archive:
        for name, data in files.items():
            archive.writestr(ZipInfo(name), data, ZIP_DEFLATED)
            digest = urlsafe_b64encode(sha256(data).digest()).decode().rstrip("=")
            record += f"{name},sha256={digest},{len(data)}\n"
        archive.writestr(ZipInfo(f"{_INFO}/RECORD"), f"{record}{_INFO}/RECORD,,\n", ZIP_DEFLATED)


def _build(folder: Path) -> None:
    # An environment of uv has no pip.
    pip = [sys.executable, "-m"] if find_spec("pip") else ["uvx", "--python", sys.executable]
    command = [*pip, "pip", "wheel", "-q", "--no-deps", "-w", str(folder), str(origin.ROOT)]
    subprocess.run(command, check=True)  # noqa: S603


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    try:
        write_wheel(Path(origin.VENDORED_WHEEL))
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"raftoral: cannot write {origin.VENDORED_WHEEL}: {error}")
    print(f"wrote {origin.VENDORED_WHEEL}; commit it")
