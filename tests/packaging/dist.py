"""Build and check the files of a release in `dist/`: `make dist`. It uploads nothing."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.packaging.lowest import PROJECT, ROOT

DIST = ROOT / "dist"
VERSION = PROJECT["project"]["version"]
TAG = f"v{VERSION}"
_CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?![a-z]+:|#)(?P<path>[^)\s]+)\)", re.S)


def with_absolute_links(readme, repository):
    """Return the README for an index, with links to the files of this release on GitHub."""

    def absolute(match):
        if not (path := match["path"]):
            return match[0]
        view = "raw" if path.endswith((".png", ".svg", ".gif", ".jpg")) else "blob"
        return f"]({repository}/{view}/{TAG}/{path})"

    return _CODE_OR_LINK.sub(absolute, readme)


def add_addresses(source, repository):
    """Write the repository's addresses into a copy of the source."""
    readme = source / "README.md"
    readme.write_text(with_absolute_links(readme.read_text("utf-8"), repository), "utf-8")
    urls = {
        "Source": repository,
        "Documentation": f"{repository}/blob/{TAG}/docs/README.md",
        "Changelog": f"{repository}/blob/{TAG}/CHANGELOG.md",
        "Issues": f"{repository}/issues",
        "Security": f"{repository}/security/policy",
    }
    with (source / "pyproject.toml").open("a") as file:
        file.write("\n[project.urls]\n")
        file.writelines(f"{name} = {json.dumps(url)}\n" for name, url in urls.items())


def run(tool, *arguments, **variables):
    """Run a tool of this environment. auditwheel looks for patchelf in PATH."""
    variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    subprocess.run([sys.executable, "-m", tool, *arguments], env=os.environ | variables, check=True)


def build_sdist(source, repository):
    """Build it from a copy of the files that git tracks."""
    names = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for name in filter(None, names.split("\0")):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, source / name)
    if repository:
        add_addresses(source, repository.rstrip("/"))
    run("build", "--sdist", "--outdir", DIST, source)


def build_manylinux(source, folder):
    """Build the wheel for this Python. auditwheel fails if the C module did not compile."""
    run("build", "--wheel", "--outdir", folder, source, RAFTORAL_PURE_PYTHON="0")
    run("auditwheel", "repair", "--strip", "--wheel-dir", DIST, *folder.glob("*.whl"))
    (wheel,) = DIST.glob("*manylinux*.whl")
    with zipfile.ZipFile(wheel) as archive:
        (module,) = [archive.read(name) for name in archive.namelist() if name.endswith(".so")]
    for path in (sys.base_prefix, source):
        assert os.fsencode(path) not in module, f"the C module has the path {path}"


def main():
    """Build the wheels from the sdist, which shows that it is complete."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", help="the URL of the repository on GitHub")
    repository = parser.parse_args().repository
    shutil.rmtree(DIST, ignore_errors=True)
    with TemporaryDirectory() as folder:
        build_sdist(Path(folder, "tracked"), repository)
        subprocess.run(["tar", "-xf", *DIST.glob("*.tar.gz"), "-C", folder], check=True)
        source = Path(folder, f"raftoral-{VERSION}")
        run("build", "--wheel", "--outdir", DIST, source, RAFTORAL_PURE_PYTHON="1")
        if sys.platform == "linux":
            build_manylinux(source, Path(folder, "compiled"))
    run("twine", "check", "--strict", *sorted(DIST.iterdir()))
    if not repository:
        print("These files have no project URLs, and relative links. REPOSITORY=URL changes that.")


if __name__ == "__main__":
    main()
