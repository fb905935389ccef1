"""File names that are not UTF-8, which Python spells with lone surrogates."""

from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

import pytest

from raftoral import Checkpoint, Compute, Flow, Log, Registry, activity, durable, testing
from raftoral.codec import pack_value, unpack
from raftoral.convert import EXACT_VALUES, from_json, to_json
from raftoral.convert.tagged_decode import reader_of
from raftoral.errors import InvalidInput
from tests.runtime.virtual_node import virtual_node
from tests.virtual import run

NAME = "a\\é/caf\udce9.jpg"


@dataclass
class Photo:
    """A record with a path."""

    path: Path


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (Path(NAME), Path),
        (Path(NAME), Any),
        (Path(NAME), str | Path),
        (NAME, Path | str),
        (Photo(Path(NAME)), Photo),
        ({Path(NAME): 1, Path("b"): 2}, dict[Path, int]),
        ({Path(NAME), NAME}, Any),
    ],
    ids=range(7),
)
def test_a_path_comes_back_as_it_was(value, kind):
    """It stays a path, and a string stays a string."""
    stored = unpack(pack_value(EXACT_VALUES.encode(value)))
    assert reader_of(kind)(stored, 0) == value


def test_json_has_the_name_itself():
    """A caller that sends it back to a declared `Path` gets the same path."""
    assert from_json(to_json(EXACT_VALUES.encode(Path(NAME)))) == NAME
    assert reader_of(Path)(EXACT_VALUES.encode(NAME), 0) == Path(NAME)


def test_another_class_of_paths_is_refused_with_its_place_and_a_remedy():
    """A node of 0.4 would read it as another name."""
    with pytest.raises(InvalidInput, match=r"(?=.*\[1\]).*is not UTF-8; use a `Path`"):
        EXACT_VALUES.encode([PurePosixPath("é"), PurePosixPath(NAME)])


@activity("names.same")
async def same(path: Path) -> Path:
    """Return the argument."""
    return path


@durable(search=["path", "text"])
def names(path: Path) -> Flow[Path]:
    """Pass a path through a step, the log and two checkpoints."""
    found = yield from Compute("same", same, path)
    yield from Log(f"found {found}")
    yield from Checkpoint("path", found)
    yield from Checkpoint("text", str(found))
    return found


def test_a_log_line_escapes_only_the_surrogates():
    """The run continues."""
    assert testing.run(names, Path(NAME), real=True).log == ["found a\\é/caf\\udce9.jpg"]


def test_a_run_is_found_by_such_a_name():
    """The filter may be a path or a string."""

    async def main():
        async with virtual_node(Registry(workflows=[names], activities=[same])) as node:
            assert await node.run(names, Path(NAME), id="odd") == Path(NAME)
            await node.run(names, Path("plain"))
            for attributes in ({"path": Path(NAME)}, {"path": NAME}, {"text": NAME}):
                assert [each.id for each in await node.list(attributes=attributes)] == ["odd"]

    run(main())
