"""A new project depends on the Raftoral that made it."""

import json
import tomllib

import pytest

from raftoral import __version__
from raftoral.cli import main
from raftoral.cli.shared import origin

GIT = {"vcs_info": {"vcs": "git", "commit_id": "c0ffee", "requested_revision": "main"}}
ARCHIVE = {"archive_info": {"hashes": {"sha256": "abc"}}}


@pytest.fixture
def create(tmp_path, monkeypatch):
    """Return a function from an installer's record to the texts of a new project, by file name."""
    monkeypatch.setattr(origin, "ROOT", tmp_path)
    (info := tmp_path / f"raftoral-{__version__}.dist-info").mkdir()

    def create(record):
        if record is not None:
            (info / "direct_url.json").write_text(json.dumps(record))
        assert main(["init", str(tmp_path / "shop")]) == 0
        texts = {
            each.name: each.read_text() for each in tmp_path.glob("shop/**/*") if each.is_file()
        }
        assert "hunter2" not in str(texts)
        return texts

    return create


@pytest.mark.parametrize(
    ("record", "wanted"),
    [
        (None, f">={__version__}"),
        (GIT | {"url": "https://me:hunter2@a.test:8/r"}, " @ git+https://a.test:8/r@c0ffee"),
        (GIT | {"url": "https://hunter2@a.test/r"}, " @ git+https://a.test/r@c0ffee"),
        (GIT | {"url": "ssh://git:hunter2@a.test/r"}, " @ git+ssh://git@a.test/r@c0ffee"),
        (
            GIT | {"url": "http://a.test/r", "subdirectory": "b/c"},
            " @ git+http://a.test/r@c0ffee#subdirectory=b/c",
        ),
        (ARCHIVE | {"url": "https://a.test/r.tar.gz"}, " @ https://a.test/r.tar.gz#sha256=abc"),
        ({"url": 'https://a.test/".zip', "archive_info": {}}, ' @ https://a.test/".zip'),
    ],
)
def test_a_remote_source_is_the_dependency(create, capsys, record, wanted):
    """A URL is pinned, and loses its credentials."""
    texts = create(record)
    project = tomllib.loads(texts["pyproject.toml"])
    assert project["project"]["dependencies"][0] == f"raftoral{wanted}"
    assert ("hatch" in project["tool"]) == (record is not None)
    assert "vendor" not in str(texts)
    _, found, advice = capsys.readouterr().out.partition(
        'shop\n  pip install -e ".[dev]"\n  raftoral dev\n'
    )
    assert found
    assert ("--find-links" in advice and origin.VENDORED_WHEEL in advice) == (record is None)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "record",
    [
        {"url": "file:///home/hunter2", "dir_info": {}},
        GIT | {"url": "file://localhost/home/hunter2"},
        ARCHIVE | {"url": "https://a.test/r.tar.gz?token=hunter2"},
        ARCHIVE | {"url": "https://a.test/raftoral-1-cp311-cp311-linux_x86_64.whl"},
        GIT | {"url": "git://a.test/r"},
        {"url": "https://a.test/r", "vcs_info": {"vcs": "hg", "commit_id": "c0ffee"}},
        {},
        [],
    ],
)
def test_any_other_source_is_vendored(create, capsys, tmp_path, record):
    """Each way to install the project takes the wheel, which `init` itself does not write."""
    texts = create(record)
    sources = tomllib.loads(texts["pyproject.toml"])["tool"]["uv"]["sources"]
    assert sources == {"raftoral": {"path": origin.VENDORED_WHEEL}}
    for name in ("README.md", "Dockerfile", "ci.yml"):
        (install,) = [line for line in texts[name].splitlines() if "pip install" in line]
        assert "vendor/" in install
    assert "!vendor" in texts[".dockerignore"].split()
    assert " -m raftoral.cli.vendor\n" in capsys.readouterr().out
    assert not (tmp_path / "shop/vendor").exists()
