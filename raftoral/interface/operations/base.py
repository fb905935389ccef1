"""Base classes of operations: validated arguments, a route, a scope, and conversion to and from requests.

Without a common declaration, each call's checks would be written once for nodes, once for clients and once for HTTP,
and would drift apart. Here one class is enough:

    class Resume(Operation[None], route="POST /v1/runs/{id}/resume", scope="act"):
        id: RunId
        request: RequestId = None

``Resume("o-1")`` validates its arguments. A client sends its `Call.to_request`, and a server rebuilds it with
`Call.from_request`, by the same checks.

An *operation* is one API call, declared as a class. A *scope* is a permission that the caller's token must have. "Wire"
means the form in an HTTP request: `Field.wire` is an argument's name there. *Packed* values use the binary format of
`raftoral.codec`, which preserves types that JSON lacks.

In order, this module has:

- `Need`, `Field`, `Request` and `Spec`, which describe an operation's permissions, arguments and route;
- `Call`, which validates the arguments, and converts them to and from a request;
- its subclasses: `Operation` has one result, `Put` changes settings, and `Stream` has many results;
- the protocols that execute an operation, and functions that recognize some errors by their text.
"""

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
    Final,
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
from raftoral.interface.operations import arguments, responses
from raftoral.interface.operations.arguments import Checked, Kind, Wire, check_argument
from raftoral.registry.screening import Screening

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

# The default of a field that has none. It also stands for a value that a request omits.
REQUIRED: Any = object()

CLUSTER_CLOSED: Final = "the cluster is closed after a restore"
"""The start of the error for a change that a closed cluster refuses. A client recognizes it, and does not try again."""

SENDER: Final = "raftoral-sender"
"""The request header that sets `Call.is_command`, with the value ``command``."""


BY_NAME: Final[dict[str, type[Call]]] = {}
"""The operations by `Spec.name`. Instead of a broad scope, a token may have a *grant* of one of these."""


class Need(NamedTuple):
    """A permission that a request needs: all of its ``scopes``, or else a grant of the operation ``name``.

    A grant may be limited to one ``target``: ``start:refund`` starts only the workflow `refund`. See
    `raftoral.interface.operations.grants`.
    """

    scopes: str
    name: str = ""
    target: str = ""

    @property
    def grant(self) -> str:
        """The narrowest grant for it."""
        return f"{self.name}:{self.target}" if self.target else self.name


class Field(NamedTuple):
    """One argument of an operation. Its ``place`` is path, query, body or header; empty if it is not sent.

    ``kind`` has the functions that validate and convert it, and ``wire`` is its name in a request.
    """

    name: str
    kind: Kind
    default: Any
    wire: str
    place: str

    def validate(self, label: str, check: Callable[[Any], Any], value: Any) -> Any:
        """Validate a value and return it. None selects the default, if the default is empty or False."""
        if value is REQUIRED and self.default is REQUIRED:
            raise InvalidInput(f"{label} is missing")
        selects_default = value is None and (
            self.default is False or self.default in (None, "", {})
        )
        if value is REQUIRED or selects_default:
            return self.default
        return check_argument(label, check, value)

    def read(self, value: Any) -> Any:
        """Parse and validate a value from a request. Values in a path, query or header arrive as strings."""
        if isinstance(value, str) and self.place != "body":
            if self.kind.wire is bool:
                value = value not in ("", "0", "false")
            elif not value and self.place == "query":
                # `?limit=` counts as omitted.
                value = REQUIRED
            elif self.kind.wire is int:
                value = check_argument(self.wire, arguments.digits, value)
        return self.validate(self.wire, self.kind.read or self.kind.check, value)


class Request(NamedTuple):
    """An operation in wire form: the path segments for its route, and its query, body and header fields."""

    path: list[str]
    query: dict[str, Any]
    body: dict[str, Any]
    header: dict[str, Any]


@dataclass
class Spec:
    """The declaration of an operation class. A caller needs all of its ``scopes``, or a grant of its `name`."""

    kind: type[Call]
    method: str
    path: str
    scopes: str
    response: Any
    body: str
    """The name of the body's schema."""
    target: str = ""
    """The field that has what a narrow grant may name: a workflow, a topic, a schedule or a queue.

    It holds a name, or an object with a ``name``, or a list of those. Otherwise the class has `Call.find_targets`.
    """

    @cached_property
    def name(self) -> str:
        """The operation's name in grants and in OpenAPI, such as ``put_schedule``."""
        return re.sub(r"(?<=.)([A-Z])", r"_\1", self.kind.__name__).lower()

    def need(self, target: str = "") -> Need:
        """Return what a request for one target needs."""
        return Need(self.scopes, self.name, target)

    @cached_property
    def fields(self) -> tuple[Field, ...]:
        """The arguments, in order. Protobuf fields are numbered in this order, so add new arguments last."""
        hints: dict[str, Any] = {}
        for base in reversed(self.kind.__mro__):
            # The annotations of these two classes declare settings of the class, not fields.
            if base not in (Call, Stream):
                hints |= inspect.get_annotations(base)
        # The first fields fill the route's placeholders, such as `{id}`, in order.
        segments = iter(re.findall(r"{(\w+)}", self.path))
        return tuple(self._field(name, hint, next(segments, "")) for name, hint in hints.items())

    @cached_property
    def ids(self) -> list[str]:
        """The fields that are generated if the caller omits them."""
        kinds = arguments.REQUEST, arguments.MAIL_ID
        return [each.name for each in self.fields if each.kind in kinds]

    def _field(self, name: str, hint: Any, segment: str) -> Field:
        """Build a `Field` from an annotation. ``segment`` is the route placeholder that it fills, or empty."""
        metadata: list[Any] = []
        # Unwrap hints such as `Annotated[str, Kind(...)] | None` down to `str`, and collect their metadata.
        while (origin := get_origin(hint)) in (Annotated, Union, UnionType):
            hint, *more = (each for each in get_args(hint) if each is not NoneType)
            metadata += more if origin is Annotated else []
        # A `Kind` says how to validate the value; without one, its type decides. A `Wire` gives the field another name
        # in requests, or makes it a header. With an empty name, the field is not sent.
        kind = next((each for each in metadata if isinstance(each, Kind)), None)
        wire = next((each for each in metadata if isinstance(each, Wire)), Wire(name))
        if segment:
            place = "path"
        elif wire.header:
            place = "header"
        elif not wire.name:
            place = ""
        else:
            place = "query" if self.method in ("GET", "DELETE") else "body"
        default = getattr(self.kind, name, REQUIRED)
        return Field(
            name, kind or arguments.DEFAULT_KINDS[hint], default, segment or wire.name, place
        )

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """The default of each field, or `REQUIRED`."""
        return {each.name: each.default for each in self.fields}

    @cached_property
    def _by_place(self) -> dict[str, list[Field]]:
        places = "path", "query", "body", "header"
        return {place: [each for each in self.fields if each.place == place] for place in places}

    def at(self, place: str) -> list[Field]:
        """Return the fields that are sent in one ``place`` of a request."""
        return self._by_place[place]

    @cached_property
    def _path_format(self) -> str:
        return re.sub(r"{\w+}", "{}", self.path)

    def path_of(self, segments: Sequence[str]) -> str:
        """Return the route with its placeholders replaced by ``segments``."""
        return self._path_format.format(*segments)


@dataclass_transform(frozen_default=True, eq_default=False)
class Call:
    """The base class of `Operation` and `Stream`. The constructor validates the arguments.

    A subclass declares ``route`` and ``scope``, and its fields as in a dataclass; the first fields fill the
    route's placeholders. OpenAPI and gRPC use the class name as the operation's name and the docstring as its
    description. ``response`` is the JSON object whose first field holds the result, unless the result is itself
    an object.

    These are not dataclasses, because compiling the methods of sixty classes would slow down every CLI command.
    """

    # In the attributes below, "no field" means that a caller cannot pass it, and that it is not sent.
    spec: ClassVar[Spec]
    exact: ClassVar[bool] = True
    """Whether a client requests the response as packed values rather than as JSON."""
    slow: ClassVar[bool] = False
    """Whether the response may take a minute longer than others."""
    screening = Screening()
    """How strictly the caller's values are validated, and where warnings go. No field: a server sets it."""
    is_command = False
    """Whether an operator sends this, by a command or the console. This is no field either."""
    is_whole = False
    """Whether this is a `Put` that replaces all settings. A client of release 2.0 means that: it resets a setting by
    omitting it. No field."""
    is_large = False
    """Whether an argument is over 256 KiB. A node admits only a few such requests at once. This is no field."""
    packed_payload = b""
    """The bytes of a long payload that is not over 256 KiB. Its check has packed it, so the node need not do that
    again. No field."""
    audited: ClassVar[bool] = True
    """Whether a request other than GET is written to the audit log."""
    is_grant: ClassVar[bool] = True
    """Whether a token can have a grant of this operation. False for one that only carries other operations."""

    def __init_subclass__(
        cls,
        *,
        route: str = "",
        scope: str = "",
        response: Any = None,
        body: str = "",
        target: str = "",
    ) -> None:
        super().__init_subclass__()
        # A class without a route is only a base of others.
        if route:
            assert scope, f"{cls.__name__} needs a scope"
            # `result` is the `R` of `Operation[R]`. It is also the response's class, unless the class names another.
            # An operation without a result has the response `Accepted`.
            (result,) = get_args(cast("Any", cls).__orig_bases__[0])
            response = response or (responses.Accepted if result is NoneType else result)
            method, path = route.split()
            cls.spec = Spec(
                cls, method, path, scope, response, body or f"{cls.__name__}Request", target
            )
            if cls.is_grant:
                BY_NAME.setdefault(cls.spec.name, cls)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        values = vars(self)
        for position, field in enumerate(self.spec.fields):
            value = (
                args[position] if position < len(args) else kwargs.pop(field.name, field.default)
            )
            # A default needs no check. But `REQUIRED` must reach `validate`, which reports the missing argument.
            is_default = value is field.default is not REQUIRED
            if not is_default:
                value = field.validate(field.name, field.kind.check, value)
            values[field.name] = self._unwrap(value) if type(value) is Checked else value
        assert len(args) <= len(values), f"{type(self).__name__} has {len(values)} fields"
        assert not kwargs, f"{type(self).__name__} has no field {[*kwargs]}"

    def _unwrap(self, value: Checked) -> object:
        """Return the stored form of a long value, and record on this call what its check has found.

        The check of a short value returns just the stored form. That of a long one wraps it in `Checked`, with the
        values for `is_large` and `packed_payload`.
        """
        if value.is_large:
            vars(self)["is_large"] = True
        if value.packed_payload:
            vars(self)["packed_payload"] = value.packed_payload
        return value.stored

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # Its fields may be secrets.

    def replace(self, **changes: Any) -> Self:
        """Return a copy with some values replaced, without validating them."""
        other = object.__new__(type(self))
        vars(other).update(vars(self), **changes)
        if "payload" in changes:
            # These are the bytes of the old payload.
            vars(other).pop("packed_payload", None)
        return other

    def targets(self) -> Sequence[str]:
        """Return the names that a grant may be limited to. With none, only an unlimited grant allows the call."""
        given = self.spec.target and vars(self)[self.spec.target]
        items = given if isinstance(given, list | tuple) else [given]
        return [each if isinstance(each, str) else each.name for each in items if each]

    async def find_targets(self, perform: Perform) -> Sequence[str]:
        """Like `targets`, for an operation that has to look them up, by executing another one with ``perform``."""
        return self.targets()

    def further_needs(self) -> Sequence[Need]:
        """Return the permissions that these arguments need because they do the work of another operation.

        For example, a signal that may start its run also needs the permission to start it.
        """
        return ()

    def is_routine(self) -> bool:
        """Return whether this call is too frequent for the audit log, unless it is refused as invalid."""
        return False

    def with_ids(self, unique: Callable[[], str]) -> Self:
        """Return this call with any omitted ids generated, so that resending it has no further effect."""
        missing = {name: unique() for name in self.spec.ids if not vars(self)[name]}
        return self.replace(**missing) if missing else self

    def to_request(self) -> Request:
        """Convert to a request. Defaults are omitted, so that a node needs to know only the fields in use."""
        request, values = Request(path=[], query={}, body={}, header={}), vars(self)
        for field in self.spec.fields:
            value = values[field.name]
            if field.place == "path":
                request.path.append(str(field.kind.write(value)))
            elif field.place and value != field.default:
                value = field.kind.write(value)
                # Outside a JSON body, a flag is written as 0 or 1.
                value = int(value) if field.kind.wire is bool and field.place != "body" else value
                getattr(request, field.place)[field.wire] = value
        return request

    @classmethod
    def from_request(cls, request: Request) -> Self:
        """Build the operation from a request. Raises `InvalidInput` for an unknown, missing or invalid field."""
        spec = cls.spec
        for noun, place in ("query parameter", "query"), ("field", "body"):
            if not (given := getattr(request, place)):
                continue
            allowed = [field.wire for field in spec.at(place)]
            if unknown := sorted(given.keys() - allowed):
                hint = (
                    f"the known ones are: {', '.join(allowed)}" if allowed else "this path has none"
                )
                raise InvalidInput(f"unknown {noun} {unknown[0]!r:.60}; {hint}")
        # Bypass the constructor, which checks the Python form of each value. `Field.read` checks the wire form.
        self, segments = cls.__new__(cls), iter(request.path)
        places = {"query": request.query, "body": request.body, "header": request.header, "": {}}
        values = vars(self)
        values.update(spec.defaults)
        for field in spec.fields:
            place = field.place
            value = next(segments) if place == "path" else places[place].get(field.wire, REQUIRED)
            # An omitted field keeps its default. If it has none, `read` reports that it is missing.
            if value is not REQUIRED or field.default is REQUIRED:
                value = field.read(value)
                values[field.name] = self._unwrap(value) if type(value) is Checked else value
        return self


class Operation(Call, Generic[R]):
    """A call with one result. Operations with special needs override the hooks below."""

    @classmethod
    def handled_by(cls, handler: Callable[[Self], Awaitable[R]]) -> tuple[type, Any]:
        """Return an entry for the handler table. The type checker verifies the handler's signature."""
        return cls, handler

    def interceptor_info(self) -> Sequence[tuple[str, str, str]]:
        """Return the kind, run id and name of each message in this call that interceptors wrap."""
        return ()

    # -------------------------------------------------------------- on a server
    async def respond(self, perform: Perform) -> Any:
        """Execute this operation and return the response."""
        return self.response_of(await perform(self))

    def response_of(self, result: R) -> Any:
        """Wrap a result in its response."""
        kind = self.spec.response
        if kind is responses.Accepted:
            return responses.Ok()
        # The classes of `responses` wrap a result. Any other class is the result's own.
        return kind(result) if kind.__module__ == responses.__name__ else result

    def subject(self, response: Any) -> str:
        """Return the text that the audit log appends to the path."""
        return ""

    # -------------------------------------------------------------- on a client
    async def make_idempotent(self, perform: Perform) -> Self | None:
        """Return this operation in a form that is safe to resend, or None if there is nothing to do."""
        return self

    def is_final(self, response: Any) -> bool:
        """Return whether a long poll is finished. If not, it repeats until the ``timeout`` field expires."""
        return True

    def result_of(self, response: Any) -> R:
        """Extract the result from a response."""
        if isinstance(response, responses.Ok):
            response = None
        elif type(response).__module__ == responses.__name__:
            response = getattr(response, fields(response)[0].name)
        return cast("R", response)


class Put(Operation[R]):
    """An operation that changes some ``SETTINGS``, and tells an omitted one from one that is reset to its default.

    A request normally leaves out defaults. Then ``set_queue(rate=None)``, which removes a limit, would look like a call
    that does not mention it. So the field ``unset`` lists the settings that are reset. A JSON request may instead state
    their defaults, or null; gRPC has no null.
    """

    # An annotation would make this a field.
    SETTINGS = cast("tuple[str, ...]", ())

    @property
    def omitted(self) -> list[str]:
        """The settings that the caller has not named."""
        values = vars(self)
        return [
            each.name
            for each in ([] if self.is_whole else self.spec.fields)
            if each.name in self.SETTINGS
            and values[each.name] == each.default
            and each.name not in (values["unset"] or ())
        ]

    def to_request(self) -> Request:
        """Convert to a request that states the reset settings' defaults, since a node of 2.0 knows no ``unset``."""
        request = super().to_request()
        unset = request.body.pop("unset", ())
        for each in self.spec.fields:
            if each.name in unset:
                request.body.setdefault(each.wire, each.default)
        return request

    @classmethod
    def from_request(cls, request: Request) -> Self:
        """Build the operation from a request. A setting counts as named if the body has it, or ``unset`` lists it."""
        op = super().from_request(request)
        named = {*(vars(op)["unset"] or ()), *request.body}
        return op.replace(unset=[each for each in cls.SETTINGS if each in named])


def lacks_field(error: InvalidInput, name: str) -> bool:
    """Return whether a node of release 2.0 has refused a request for its field ``name``."""
    return str(error).startswith(f"unknown field {name!r}")


def lacks_path(error: Exception) -> bool:
    """Return whether a node of release 2.0 has refused a request for its route. That error has no class."""
    return str(error).startswith("this path does not exist")


class Stream(Call, Generic[R]):
    """A call with a sequence of results. Over HTTP they are server-sent events named ``event``."""

    event: ClassVar[str]
    timeout_event: ClassVar[str] = "end"
    """The event that says that ``wait_ms`` has passed."""

    @classmethod
    def handled_by(cls, handler: Callable[[Self], AsyncGenerator[R]]) -> tuple[type, Any]:
        """Return an entry for the handler table. The type checker verifies the handler's signature."""
        return cls, handler

    def resume_after(self, last_id: str) -> Self:
        """Return the stream that continues after the event with this id."""
        return self

    def events_of(self, item: R) -> Iterator[tuple[Any, str]]:
        """Yield the body and id of each server-sent event that encodes ``item``."""
        yield item, ""

    async def items_of(self, bodies: AsyncIterator[Any]) -> AsyncGenerator[R]:
        """Decode event bodies into items; the inverse of `events_of`."""
        async for body in bodies:
            yield body


class Perform(Protocol):
    """Executes an operation."""

    def __call__(self, op: Operation[R], /) -> Awaitable[R]:
        """Execute an operation and return its result."""
        ...


class Transport(Protocol):
    """Delivers operations to the node that executes them."""

    async def call(self, op: Operation[R]) -> R:
        """Execute an operation and return its result."""
        ...

    def stream(self, op: Stream[R]) -> AsyncGenerator[R]:
        """Execute a streaming operation and yield its results."""
        ...


def declared_in(*modules: ModuleType) -> tuple[type[Call], ...]:
    """Return the operations that ``modules`` declare, in declaration order."""
    return tuple(
        each
        for module in modules
        for each in vars(module).values()
        if isinstance(each, type) and issubclass(each, Call) and "spec" in vars(each)
    )


def is_cluster_closed(error: BaseException) -> bool:
    """Return whether a closed cluster has refused a change. The error has no code of its own."""
    return str(error).startswith(CLUSTER_CLOSED)
