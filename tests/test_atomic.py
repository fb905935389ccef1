"""A file is replaced whole, or not at all."""

import pytest

from raftoral.system.atomic import replacing


def test_a_reader_finds_the_old_contents_until_the_end(tmp_path):
    """The new file has its mode, and no other file remains."""
    (path := tmp_path / "a").write_bytes(b"old")
    with replacing(path, 0o640) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"old"
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o640)
    assert [*tmp_path.iterdir()] == [path]


def test_a_failure_leaves_the_old_contents(tmp_path):
    """And no draft."""
    (path := tmp_path / "a").write_bytes(b"old")
    with pytest.raises(KeyboardInterrupt), replacing(path):
        raise KeyboardInterrupt
    assert {each: each.read_bytes() for each in tmp_path.iterdir()} == {path: b"old"}
