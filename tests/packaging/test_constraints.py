"""`constraints.txt` pins what `make` installs."""

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.packaging.constraints import PYTHONS
from tests.packaging.lowest import PROJECT, ROOT


def _applying(lines, python):
    """Return the requirements in ``lines`` that apply to a version of Python."""
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    parsed = [Requirement(line) for line in lines if not line.startswith("#")]
    return [each for each in parsed if not each.marker or each.marker.evaluate(environment)]


@pytest.mark.parametrize("python", PYTHONS)
def test_each_dependency_has_one_pin_in_its_range(python):
    """No line has a URL, so the file works with any package index."""
    text = (ROOT / "constraints.txt").read_text()
    assert "://" not in text
    pins = _applying(text.splitlines(), python)
    versions = {each.name: str(each.specifier).removeprefix("==") for each in pins}
    assert len(versions) == len(pins)
    for lines in (
        PROJECT["project"]["dependencies"],
        *PROJECT["project"]["optional-dependencies"].values(),
        *PROJECT["dependency-groups"].values(),
    ):
        for needed in _applying(lines, python):
            version = versions.get(canonicalize_name(needed.name), "0")
            assert version in needed.specifier, f"{needed}: run `make constraints UPGRADE=`"
