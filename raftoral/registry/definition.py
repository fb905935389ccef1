"""A versioned definition as it is stored: name, version, kind, body and hashes.

A `.rwf` definition carries its canonical source and its checked IR, so every node runs the same
meaning; a Python definition carries digests of its code, so a node whose code differs knows where.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from textwrap import dedent
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeAlias, cast, get_args
from weakref import WeakKeyDictionary

from raftoral.codec import UNREADABLE, pack_record, record_reader, trimmed, unpack_record
from raftoral.errors import CorruptionError, UsageError
from raftoral.formats import supports
from raftoral.registry.models import ModelChange, Models, model_changes

if TYPE_CHECKING:
    from raftoral.lang.compile import WorkflowUnit
    from raftoral.lint.check import Checked
    from raftoral.replay.effects import Workflow

Kind: TypeAlias = Literal["rwf", "python"]
KINDS: Final[tuple[str, ...]] = get_args(Kind)

SOURCE_BYTES_MAX: Final = 256 * 1024

Pieces: TypeAlias = tuple[tuple[str, bytes], ...]
"""Name and digest of each piece of code."""


@dataclass(frozen=True, slots=True)
class Definition:
    """One version of one workflow. ``meaning_hash`` is what runs are pinned to.

    ``amends`` are the meanings whose place it took: their runs go on with it. ``reach`` is the stored `Reach`
    of a Python workflow, in format 3; it is empty if it would add nothing to the `Interface`.
    """

    name: str
    version: int
    kind: Kind
    meaning_hash: str
    text_hash: str
    source: str
    ir: bytes
    amends: tuple[str, ...] = ()
    reach: bytes = b""

    def in_format(self, format_: int) -> Definition:
        """Return this code as a cluster of that format stores it: before 3, as release 0.3 defines it."""
        has_reach = supports(format_, "code_reach")
        if not has_reach and self.kind == "rwf":
            from raftoral.lang.verify import decode

            unit = decode(self.ir)
            return replace(self, ir=replace(unit, places=[]).encode()) if unit.places else self
        if has_reach or not self.reach:
            return self
        interface = Interface.of(self)
        return replace(self, meaning_hash=_meaning(interface, interface.pieces), reach=b"")

    def runs(self, meaning_hash: str) -> bool:
        """Return whether a run that is pinned to that meaning goes on with this code."""
        return meaning_hash == self.meaning_hash or meaning_hash in self.amends

    def encode(self) -> bytes:
        """Return the stored bytes."""
        return pack_record(
            [
                self.name,
                self.version,
                self.kind,
                self.meaning_hash,
                self.text_hash,
                self.source,
                self.ir,
                *([self.amends] if self.amends or self.reach else ()),
                *([self.reach] if self.reach else ()),
            ]
        )

    @classmethod
    def decode(cls, data: bytes) -> Definition:
        """Return the definition of stored bytes."""
        match unpack_record(data):
            case [
                str(name), int(version), str(kind), str(meaning), str(text), str(src), bytes(ir), *more
            ]:  # fmt: skip
                amends = cast("list[str]", more[0]) if more else ()
                head = name, version, cast("Kind", kind), meaning, text, src, ir
                return cls(*head, tuple(amends), cast("bytes", more[1]) if more[1:] else b"")
            case _:
                raise CorruptionError("these bytes hold no definition")

    def __str__(self) -> str:
        return f"{self.name} version {self.version}"


def rwf_definition(unit: WorkflowUnit) -> Definition:
    """Return the definition of a compiled `.rwf` workflow."""
    return Definition(
        unit.name,
        unit.version,
        "rwf",
        unit.meaning_hash,
        unit.text_hash,
        unit.source,
        unit.ir,
    )


_defined: WeakKeyDictionary[Workflow[Any, Any], Definition] = WeakKeyDictionary()


def python_definition(workflow: Workflow[Any, Any], checked: Checked | None = None) -> Definition:
    """Return the definition of a Python workflow: its source for people, its code by digests.

    It is made once, when the workflow is registered: files that change later do not change what runs.
    ``checked`` is what the lint found, if it has just read the workflow. `UsageError` if there is no
    source to read.
    """
    known = _defined.get(workflow)
    if known is None:
        from raftoral.lint.check import check_workflow

        source, pieces, reach = _code(workflow, checked or check_workflow(workflow))
        interface = Interface(
            tuple(workflow.signature.parameters),
            workflow.search,
            workflow.retention_ms,
            workflow.id_retention_ms,
            pieces,
            tuple(one.__name__ for one in workflow.raises),
        )
        known = _defined[workflow] = Definition(
            workflow.name,
            workflow.version,
            "python",
            _meaning(interface, reach.pieces),
            sha256(source.encode()).hexdigest(),
            source,
            interface.encode(),
            reach=b"" if reach == Reach(pieces) else pack_record(reach),
        )
    return known


def _meaning(interface: Interface, pieces: Pieces) -> str:
    # Where the code stands is not part of its meaning.
    meaning = [*interface._replace(pieces=()), sorted(digest for _, digest in pieces)]
    return sha256(pack_record(meaning)).hexdigest()


def _code(workflow: Workflow[Any, Any], checked: Checked) -> tuple[str, Pieces, Reach]:
    """Return a workflow's source, the pieces that it names, and all that it reaches."""
    from raftoral.lint import pieces

    if read := checked.read:
        reach = Reach(*pieces.all_pieces_of(read))
        return pieces.source_of(read[0].function), pieces.pieces_of(read), reach
    function = inspect.unwrap(workflow.function)
    try:
        if not Path(function.__code__.co_filename).exists():
            # It was typed into a prompt or a notebook, where nothing else can be followed.
            source = dedent(inspect.getsource(function))
            # What `exec` runs is called "<string>", and since 3.13 so is the text behind `python -c`.
            if f"def {function.__name__}(" in source:
                own = (pieces.typed(function.__qualname__, source),)
                return source, own, Reach(own)
    except (OSError, TypeError, SyntaxError):
        pass
    raise UsageError(
        f"the source of workflow {workflow.name} cannot be read, so its code cannot be told from "
        "another version's; define it with `def` in a file. If it is, the file has changed since the "
        "program started: start it again"
    )


class Interface(NamedTuple):
    """What of a Python workflow every node has to know, also one without its code.

    ``parameters`` are their names in their order, ``search`` the cells that runs are listed by.
    ``retention`` and ``id_retention`` are milliseconds, 0 for those of the node that starts a run.
    ``pieces`` are the functions, classes and constants that it is made of (`raftoral.lint.pieces`),
    ``raises`` the errors that end a run. It is the ``ir`` of the definition.
    """

    parameters: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    retention: int = 0
    id_retention: int = 0
    pieces: Pieces = ()
    raises: tuple[str, ...] = ()

    def encode(self) -> bytes:
        """Return the stored bytes."""
        return pack_record(trimmed(self))

    @classmethod
    def of(cls, definition: Definition) -> Interface:
        """Return the interface of a Python definition."""
        try:
            return cast("Interface", _read(definition.ir))
        except UNREADABLE as error:
            raise CorruptionError(
                f"the interface of {definition} cannot be read: {error}"
            ) from None


class Reach(NamedTuple):
    """All code of a Python workflow, with what it runs indirectly (`raftoral.lint.indirect`).

    Its ``pieces`` take the place of those of the `Interface`. ``specials`` has, by the name of a class whose
    objects come to the workflow, a digest of the names of its special methods. ``models`` are the fields of
    those classes when it was last deployed; they are not part of its meaning.
    """

    pieces: Pieces
    specials: Pieces = ()
    models: Models = ()

    @classmethod
    def of(cls, definition: Definition) -> Reach:
        """Return the reach of a Python definition; of one from release 0.3, the pieces that it names."""
        if not definition.reach:
            return cls(Interface.of(definition).pieces)
        try:
            return cast("Reach", _read_reach(definition.reach))
        except (*UNREADABLE, TypeError) as error:
            raise CorruptionError(f"the pieces of {definition} cannot be read: {error}") from None


_read: Final = record_reader(Interface)
_read_reach: Final = record_reader(Reach)


def changes(deployed: Definition, here: Definition) -> str:
    """Return what of a Python workflow is other code here than where it was deployed; empty if nothing.

    A piece that only this node knows is no change: what is equal names the same things, so a later
    release has learnt to follow one more.
    """
    old, new = Interface.of(deployed), Interface.of(here)
    if not old.pieces and deployed.source:  # Commit a8fbda7 deployed it.
        from raftoral.registry.legacy import is_same_code

        return "" if is_same_code(deployed.source, here.source) else f"`{deployed.name}`"
    was, now = Reach.of(deployed), Reach.of(here)
    known = {digest for _, digest in (*new.pieces, *now.pieces)}
    names = [name for name, digest in was.pieces if digest not in known]
    if names:  # Of a model that has changed, name the field.
        unsafe = [each.field for each in model_changes(was.models, now.models) if not each.safe]
        fields = {field.partition(".")[0]: field.partition(".")[2] for field in reversed(unsafe)}
        names = [
            f"{name}.{field}" if (field := fields.get(name.rpartition(".")[2])) else name
            for name in names
        ]
    found = [f"`{name}`" for name in dict.fromkeys(names)]
    classes = dict(now.specials)  # One that is gone was only named in a type hint.
    added = [each for each in was.specials if each[0] in classes and each not in now.specials]
    found = found or [f"`{name}`" for name, _ in added]
    options = ("search", "raises", "retention", "id_retention")
    found += [f"`{name}`" for name in options if getattr(old, name) != getattr(new, name)]
    return " and ".join(found[:3])


def changed_models(deployed: Definition, here: Definition) -> list[ModelChange]:
    """Return how the models of a Python workflow differ from those that it was last deployed with."""
    if not deployed.kind == here.kind == "python":
        return []
    return model_changes(Reach.of(deployed).models, Reach.of(here).models)


def with_models(deployed: Definition, here: Definition) -> Definition:
    """Return a deployed definition with the models of the same code as it is ``here``."""
    if (
        not here.reach
        or not deployed.kind == here.kind == "python"
        or not Interface.of(deployed).pieces
    ):
        return deployed
    reach = Reach.of(deployed)._replace(models=Reach.of(here).models)
    return replace(deployed, reach=pack_record(reach))


def declared_errors(definition: Definition) -> list[str]:
    """Return the errors that a workflow lists under ``raises``."""
    from raftoral.lang.evaluate.program import load

    return [
        *(load(definition.ir).unit if definition.kind == "rwf" else Interface.of(definition)).raises
    ]
