"""What `make dist` and the release workflow give to an index."""

import re
import shutil
import tomllib
from fnmatch import fnmatch

import pytest
import yaml

from tests.packaging.dist import TAG, VERSION, add_addresses, check_tag, with_absolute_links
from tests.packaging.lowest import PROJECT, ROOT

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
    assert urls.pop("Documentation") == "https://team.github.io/raftoral/"
    for url in (*urls.values(), *re.findall(r"\]\(([^)#]+)", (tmp_path / "README.md").read_text())):
        assert url.startswith("https://")
        assert (ROOT / url.partition(f"/{TAG}/")[2]).exists()


def test_an_index_gets_its_own_install_command(tmp_path):
    """A description cannot be edited after the release."""
    for name in ("README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    for name in ("docs", "grammar"):
        shutil.copytree(ROOT / name, tmp_path / name, ignore=shutil.ignore_patterns("node_modules"))
    add_addresses(tmp_path, REPOSITORY)
    assert "$ pip install raftoral\n$ raftoral demo" in (tmp_path / "README.md").read_text()
    pages = "".join(each.read_text() for each in tmp_path.rglob("*.md"))
    assert "pip install 'raftoral[django]'" in pages
    assert not re.search(r"PATH/TO|# your clone|After `pip install \.`", pages)


@pytest.mark.parametrize(
    ("tag", "heading", "refusal"),
    [
        (TAG, f"Unreleased ({VERSION})", "YYYY"),
        (TAG, "0.9.0 - 2027-01-01", "YYYY"),
        ("v0.9.0", "", "the tag is"),
    ],
)
def test_a_tag_needs_its_version_and_a_dated_changelog(tag, heading, refusal):
    """Otherwise nothing is built."""
    check_tag(TAG, f"# Changelog\n\n## {VERSION} - 2027-01-04\n")
    with pytest.raises(SystemExit, match=refusal):
        check_tag(tag, f"# Changelog\n\n## {heading}\n")


def test_a_tag_is_published_only_after_its_tests():
    """The workflow has never run, so this reads it."""
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    commands = [
        step.get("run", "") for name in jobs["publish"]["needs"] for step in jobs[name]["steps"]
    ]
    assert ".ci/run" in commands
    assert any(each.startswith("make dist") and "TAG=" in each for each in commands)


def test_only_packages_are_published_and_a_manual_run_checks_them():
    """Both jobs download the same artifacts, and the site is none of them."""
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]

    def options(job, action):
        return [step["with"] for step in job["steps"] if action in step.get("uses", "")]

    (download,) = options(jobs["publish"], "download-artifact")
    assert options(jobs["packages"], "download-artifact") == [download]
    assert "if" not in jobs["packages"]
    assert {"run": "twine check --strict dist/*"} in jobs["packages"]["steps"]
    uploads = [each["name"] for job in jobs.values() for each in options(job, "/upload-artifact")]
    assert [fnmatch(each, download["pattern"]) for each in (*uploads, "github-pages")] == [
        True,
        False,
    ]
    assert {"run": "make playground docs FOR_INDEX=1"} in jobs["site"]["steps"]


def test_the_classifier_follows_the_readme():
    """A project without a record in production is a beta."""
    is_unproven = "no record in production" in (ROOT / "README.md").read_text()
    assert ("Development Status :: 4 - Beta" in PROJECT["project"]["classifiers"]) == is_unproven
