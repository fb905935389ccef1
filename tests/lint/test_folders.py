"""Which files of a folder are checked."""

from raftoral.lint.check import check_paths


def test_installed_packages_are_checked_only_if_named(tmp_path):
    """An environment may have any name."""
    package = tmp_path / "env/Lib/site-packages/vendor"
    package.mkdir(parents=True)
    (package / "flows.py").write_text("from raftoral import durable\n@durable(\n")
    assert not check_paths([tmp_path]).has_errors
    assert check_paths([package]).has_errors
