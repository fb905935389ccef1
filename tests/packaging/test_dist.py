"""What `make dist` and the release workflow give to an index."""

import re
import shutil
import tomllib

from tests.packaging.dist import TAG, add_addresses, with_absolute_links
from tests.packaging.lowest import PROJECT, ROOT
from tests.packaging.test_constraints import PYTHONS

REPOSITORY = "https://forge.test/team/raftoral"


def test_only_relative_links_change():
    """Code stays as it is, and a picture gets the URL of its bytes."""
    kept = "`f[0](x)` [a](https://a.test) [b](#b)\n```\ng[1](y)\n```\n"
    assert with_absolute_links(f"{kept}[`c`](c.md#d) ![e](e.png)", REPOSITORY) == (
        f"{kept}[`c`]({REPOSITORY}/blob/{TAG}/c.md#d) ![e]({REPOSITORY}/raw/{TAG}/e.png)"
    )


def test_the_addresses_name_files_of_the_repository(tmp_path):
    """The README keeps no relative link."""
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    add_addresses(tmp_path, REPOSITORY)
    urls = tomllib.loads((tmp_path / "pyproject.toml").read_text())["project"]["urls"]
    for url in (*urls.values(), *re.findall(r"\]\(([^)#]+)", (tmp_path / "README.md").read_text())):
        assert url.startswith("https://")
        assert (ROOT / url.partition(f"/{TAG}/")[2]).exists()


def test_each_supported_python_gets_a_wheel():
    """The classifiers say which those are."""
    minors = ",".join(each.removeprefix("3.") for each in PYTHONS)
    assert PROJECT["tool"]["cibuildwheel"]["build"] == f"cp3{{{minors}}}-manylinux_*"
