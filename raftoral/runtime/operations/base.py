"""What an operation is: checked arguments, a route, a scope, and the way from and to a request."""

from __future__ import annotations

import inspect
import re
from dataclasses import dataclass, fields
from functools import cached_property
from types import NoneType, UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Generic,
    NamedTuple,
    Protocol,
    Self,
    TypeVar,
    Union,
    cast,
    dataclass_transform,
    get_args,
    get_origin,
)

from raftoral.errors import InvalidInput
from raftoral.runtime.operations import arguments, responses
from raftoral.runtime.operations.arguments import Kind, Wire, checked

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Awaitable,
        Callable,
        Iterator,
        Sequence,
    )
    from types import ModuleType

R = TypeVar("R")

REQUIRED: Any = object()


class Field(NamedTuple):
    """One argument of an operation. Its ``place`` is path, query, body or header; empty if it is not sent."""

    name: str
    kind: Kind
    default: Any
    wire: str
    place: str

    def take(self, label: str, check: Callable[[Any], Any], value: Any) -> Any:
        """Return the checked value. None stands for a default that is empty."""
        if value is REQUIRED and self.default is REQUIRED:
            raise InvalidInput(f"{label} is missing")
        if value is REQUIRED or (
            value is None and (self.default is False or self.default in (None, "", {}))
        ):
            return self.default
        return checked(label, check, value)

    def read(self, value: Any) -> Any:
        """Return the checked value of what a request has. In a path, a query or a header all are strings."""
        if isinstance(value, str) and self.place != "body":
            if self.kind.wire is bool:
                value = value not in ("", "0", "false")
            elif not value and self.place == "query":
                value = REQUIRED
            elif self.kind.wire is int:
                value = checked(self.wire, arguments.digits, value)
        return self.take(self.wire, self.kind.read or self.kind.check, value)


class Request(NamedTuple):
    """An operation as it is sent: the segments for its route, and what it has in the other places."""

    path: list[str]
    query: dict[str, Any]
    body: dict[str, Any]
    header: dict[str, Any]


@dataclass
class Spec:
    """What the class of an operation declares. A caller needs all ``scopes``."""

    kind: type[Call]
    method: str
    path: str
    scopes: str
    response: Any
    body: str
    """The name of the body's schema."""

    @cached_property
    def fields(self) -> tuple[Field, ...]:
        """The arguments, in their order. It is also that of the protobuf fields, so new ones go last."""
        hints: dict[str, Any] = {}
        for each in reversed(self.kind.__mro__):
            if each not in (Call, Stream):
                hints |= inspect.get_annotations(each)
        segments = iter(re.findall(r"{(\w+)}", self.path))
        return tuple(self._field(name, hint, next(segments, "")) for name, hint in hints.items())

    @cached_property
    def ids(self) -> list[str]:
        """The fields that are generated if the caller leaves them out."""
        kinds = arguments.REQUEST, arguments.MAIL_ID
        return [each.name for each in self.fields if each.kind in kinds]

    def _field(self, name: str, hint: Any, segment: str) -> Field:
        notes: list[Any] = []
        while (origin := get_origin(hint)) in (Annotated, Union, UnionType):
            hint, *more = (each for each in get_args(hint) if each is not NoneType)
            notes += more if origin is Annotated else []
        kind = next((each for each in notes if isinstance(each, Kind)), None)
        wire = next((each for each in notes if isinstance(each, Wire)), Wire(name))
        place = "query" if self.method in ("GET", "DELETE") else "body"
        place = "path" if segment else "header" if wire.header else wire.name and place
        default = getattr(self.kind, name, REQUIRED)
        return Field(
            name, kind or arguments.DEFAULT_KINDS[hint], default, segment or wire.name, place
        )

    def at(self, place: str) -> list[Field]:
        """Return the fields that a request has in one place."""
        return [each for each in self.fields if each.place == place]

    def path_of(self, segments: Sequence[str]) -> str:
        """Return the route with these segments in it."""
        return re.sub(r"{\w+}", "{}", self.path).format(*segments)


@dataclass_transform(frozen_default=True, eq_default=False)
class Call:
    """The common part of `Operation` and `Stream`. Constructing one checks its arguments.

    A subclass declares ``route`` and ``scope``, and its fields as a dataclass does; the first fields fill the
    route's placeholders. The class name is the name in OpenAPI and gRPC, and the docstring is the description.
    ``response`` is the JSON object that holds the result in its first field, unless the result is one itself.

    These are no dataclasses, because compiling the methods of sixty would slow down every command.
    """

    spec: ClassVar[Spec]
    exact: ClassVar[bool] = True
    """Whether a client asks for the response as packed values, rather than as JSON."""
    slow: ClassVar[bool] = False
    """Whether the response may take a minute longer than others."""

    def __init_subclass__(
        cls, *, route: str = "", scope: str = "", response: Any = None, body: str = ""
    ) -> None:
        super().__init_subclass__()
        if route:
            assert scope, f"{cls.__name__} needs a scope"
            (result,) = get_args(cast("Any", cls).__orig_bases__[0])
            response = response or (responses.Accepted if result is NoneType else result)
            method, path = route.split()
            cls.spec = Spec(cls, method, path, scope, response, body or f"{cls.__name__}Request")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        own = vars(self)
        for at, each in enumerate(self.spec.fields):
            value = args[at] if at < len(args) else kwargs.pop(each.name, each.default)
            is_default = value is each.default is not REQUIRED
            own[each.name] = value if is_default else each.take(each.name, each.kind.check, value)
        assert len(args) <= len(own), f"{type(self).__name__} has {len(own)} fields"
        assert not kwargs, f"{type(self).__name__} has no field {[*kwargs]}"

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # Its fields may be secrets.

    def replace(self, **changes: Any) -> Self:
        """Return a copy with other values, which are not checked."""
        other = object.__new__(type(self))
        vars(other).update(vars(self), **changes)
        return other

    def with_ids(self, unique: Callable[[], str]) -> Self:
        """Return this with the ids that were left out, so that it takes effect once however often it is sent."""
        missing = {name: unique() for name in self.spec.ids if not vars(self)[name]}
        return self.replace(**missing) if missing else self

    def to_request(self) -> Request:
        """Return what is sent. Defaults are left out, since a node of an earlier release rejects new fields."""
        request = Request([], {}, {}, {})
        for each in self.spec.fields:
            value = vars(self)[each.name]
            if each.place == "path":
                request.path.append(str(each.kind.write(value)))
            elif each.place and value != each.default:
                value = each.kind.write(value)
                value = int(value) if each.kind.wire is bool and each.place != "body" else value
                getattr(request, each.place)[each.wire] = value
        return request

    @classmethod
    def from_request(cls, request: Request) -> Self:
        """Return the operation of a request; `InvalidInput` for a field that is unknown, missing or invalid."""
        spec = cls.spec
        for noun, place in ("query parameter", "query"), ("field", "body"):
            known = [each.wire for each in spec.at(place)]
            if unknown := sorted(getattr(request, place).keys() - {*known}):
                there = f"the known ones are: {', '.join(known)}" if known else "this path has none"
                raise InvalidInput(f"unknown {noun} {unknown[0]!r:.60}; {there}")
        self, segments = cls.__new__(cls), iter(request.path)
        for each in spec.fields:
            if each.place == "path":
                value = next(segments)
            else:
                value = getattr(request, each.place, {}).get(each.wire, REQUIRED)
            vars(self)[each.name] = each.read(value)
        return self


class Operation(Call, Generic[R]):
    """A call with one result. Irregular ones override the methods below."""

    @classmethod
    def handled_by(cls, handler: Callable[[Self], Awaitable[R]]) -> tuple[type, Any]:
        """Return an entry of the table of handlers; the type checker compares the types."""
        return cls, handler

    def intercepted(self) -> tuple[str, str, str] | None:
        """Return the kind, the run and the name that interceptors are given, if they see this call."""
        return None

    # -------------------------------------------------------------- on a server
    async def respond(self, perform: Perform) -> Any:
        """Execute this, and return the response."""
        return self.response_of(await perform(self))

    def response_of(self, result: R) -> Any:
        """Return the response for a result."""
        kind = self.spec.response
        if kind is responses.Accepted:
            return kind()
        return kind(result) if kind.__module__ == responses.__name__ else result

    def subject(self, response: Any) -> str:
        """Return what the audit log adds to the path."""
        return ""

    # -------------------------------------------------------------- on a client
    async def repeatable(self, perform: Perform) -> Self | None:
        """Return this in a form that is safe to send again; None if there is nothing to do."""
        return self

    def is_final(self, response: Any) -> bool:
        """Return whether a long poll is over. Else it is repeated until the field ``timeout`` has expired."""
        return True

    def result_of(self, response: Any) -> R:
        """Return the result in a response."""
        if isinstance(response, responses.Accepted):
            response = None
        elif type(response).__module__ == responses.__name__:
            response = getattr(response, fields(response)[0].name)
        return cast("R", response)


class Stream(Call, Generic[R]):
    """A call with a sequence of results. Over HTTP they are server-sent events named ``event``."""

    event: ClassVar[str]

    @classmethod
    def handled_by(cls, handler: Callable[[Self], AsyncGenerator[R]]) -> tuple[type, Any]:
        """Return an entry of the table of handlers; the type checker compares the types."""
        return cls, handler

    def resumed(self, last_id: str) -> Self:
        """Return the stream that continues after the event with this id."""
        return self

    def events_of(self, item: R) -> Iterator[tuple[Any, str]]:
        """Yield the body and the id of each event that stands for an item."""
        yield item, ""

    async def items_of(self, bodies: AsyncIterator[Any]) -> AsyncGenerator[R]:
        """Yield the items that such bodies stand for."""
        async for body in bodies:
            yield body


class Perform(Protocol):
    """Executes an operation."""

    def __call__(self, op: Operation[R], /) -> Awaitable[R]:
        """Return the result."""
        ...


class Transport(Protocol):
    """Takes operations to where they are executed."""

    async def call(self, op: Operation[R]) -> R:
        """Return the result."""
        ...

    def stream(self, op: Stream[R]) -> AsyncGenerator[R]:
        """Yield the results."""
        ...


def declared_in(*modules: ModuleType) -> tuple[type[Call], ...]:
    """Return the operations of some modules, in the order of their declarations."""
    return tuple(
        each
        for module in modules
        for each in vars(module).values()
        if isinstance(each, type) and issubclass(each, Call) and "spec" in vars(each)
    )
