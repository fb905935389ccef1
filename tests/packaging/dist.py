"""Build and check the files of a release in `dist/`: `make dist`. It uploads nothing."""

import argparse
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.packaging.lowest import PROJECT, ROOT

DIST = ROOT / "dist"
VERSION = PROJECT["project"]["version"]
TAG = f"v{VERSION}"
_CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?![a-z]+:|#)(?P<path>[^)\s]+)\)", re.S)
_CLONE = re.compile(r"PATH/TO/raftoral(\S*)(?: +# your clone)?")
_README_FOR_INDEX = {
    r"In a clone, .*?\$ make demo(.*?\n)\$ make test\n": r"\n\n```console\n$ pip install raftoral\n$ raftoral demo\1",
    r"After `pip install \.`, run": "Run",
}


def with_absolute_links(readme, repository):
    """Return the README for an index, with links to the files of this release on GitHub."""

    def absolute(match):
        if not (path := match["path"]):
            return match[0]
        view = "raw" if path.endswith((".png", ".svg", ".gif", ".jpg")) else "blob"
        return f"]({repository}/{view}/{TAG}/{path})"

    return _CODE_OR_LINK.sub(absolute, readme)


def for_the_index(readme):
    """Return the README with the index's install command in place of the commands for a clone."""
    for old, new in _README_FOR_INDEX.items():
        readme, count = re.subn(old, new, readme, count=1, flags=re.S)
        assert count, f"the README no longer has {old!r}"
    return readme


def use_the_index(source):
    """Write the install command of the index into a copy of the README and the pages."""
    readme = source / "README.md"
    readme.write_text(for_the_index(readme.read_text("utf-8")), "utf-8")
    for page in (*source.rglob("*.md"), *source.glob("grammar/editors/*/package.json")):
        page.write_text(_CLONE.sub(r"raftoral\1", page.read_text("utf-8")), "utf-8")


def add_addresses(source, repository):
    """Write the repository's addresses, and the install command of the index, into a copy of the source."""
    use_the_index(source)
    readme = source / "README.md"
    readme.write_text(with_absolute_links(readme.read_text("utf-8"), repository), "utf-8")
    *_, owner, name = repository.split("/")
    urls = {
        "Source": repository,
        "Documentation": f"https://{owner.lower()}.github.io/{name}/",  # where release.yml publishes the site
        "Changelog": f"{repository}/blob/{TAG}/CHANGELOG.md",
        "Issues": f"{repository}/issues",
        "Security": f"{repository}/security/policy",
    }
    with (source / "pyproject.toml").open("a") as file:
        file.write("\n[project.urls]\n")
        file.writelines(f"{name} = {json.dumps(url)}\n" for name, url in urls.items())


def run(tool, *arguments):
    """Run a tool of this environment."""
    subprocess.run([sys.executable, "-m", tool, *arguments], check=True)


def build_sdist(source, repository):
    """Build it from a copy of the files that git tracks."""
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for name in filter(None, names.split("\0")):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name)
    if repository:
        add_addresses(source, repository.rstrip("/"))
    run("build", "--sdist", "--outdir", DIST, source)


def check_tag(tag, changelog):
    """Exit unless a tag names this version, and the changelog's first section is that version with a date."""
    if tag != TAG:
        sys.exit(f"the tag is {tag}, but pyproject.toml has the version {VERSION}")
    heading = re.search(r"^## (.*)", changelog, re.MULTILINE)[1]
    if not re.fullmatch(rf"{re.escape(VERSION)} - \d{{4}}-\d\d-\d\d", heading):
        sys.exit(f"CHANGELOG.md starts with `{heading}`; write `{VERSION} - YYYY-MM-DD`")


def main():
    """Build the wheel from the sdist, which shows that it is complete."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", help="the URL of the repository on GitHub")
    parser.add_argument("--tag", help="the tag that is being published")
    arguments = parser.parse_args()
    repository = arguments.repository
    if arguments.tag:
        check_tag(arguments.tag, (ROOT / "CHANGELOG.md").read_text("utf-8"))
    shutil.rmtree(DIST, ignore_errors=True)
    with TemporaryDirectory() as folder:
        build_sdist(Path(folder, "tracked"), repository)
        subprocess.run(["tar", "-xf", *DIST.glob("*.tar.gz"), "-C", folder], check=True)
        source = Path(folder, f"raftoral-{VERSION}")
        run("build", "--wheel", "--outdir", DIST, source)
    run("twine", "check", "--strict", *sorted(DIST.iterdir()))
    if not repository:
        print("These files have no project URLs, and relative links. REPOSITORY=URL changes that.")


if __name__ == "__main__":
    main()
