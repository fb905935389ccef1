"""An attempt in the form in which it crosses a process boundary, to an activity process or to a worker.

The run `order-1` calls ``render(invoice)``, and another process executes that. The process has no replay of the run.
Yet the activity must see the same arguments, idempotency key and last heartbeat as on the run's *owner*, the node that
executes the workflow. So the owner sends a `JobRequest` (`JobRequest.of`), and the receiver rebuilds the activity's
context from it (`JobRequest.context`).

A step's default *idempotency key*, by which another service recognizes a repeated request, is ``order-1/0/render``: the
run's id, its ``key_generation``, and the step's ``path``.

Nothing is pickled. The arguments travel in their stored form (`pack_arguments`), and the receiver converts them to the
types in its own function's annotations (`read_arguments`).

During an upgrade, a worker may still be on release 2.0. `JobRequest.for_release_2_0` gives it a request that it can
read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, cast

from raftoral.codec import pack, unpack, unpack_trusted
from raftoral.convert import EXACT_VALUES, fast, holds_objects, result_as
from raftoral.convert.arguments import binds, converted_parameters, map_arguments, read_argument
from raftoral.errors import RaftoralError, from_fields, to_fields
from raftoral.ids import Epoch, RunId
from raftoral.registry.interceptors import Attempting
from raftoral.replay.activity.context import ActivityContext
from raftoral.replay.activity.remembered import Memory
from raftoral.replay.keys import fit_key
from raftoral.replay.rules import RELEASE_2_0, for_language, rules_of
from raftoral.replay.transactional import StepInfo  # noqa: TC001 - the decoder reads the annotation
from raftoral.values import wire

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftoral.convert import Values
    from raftoral.convert.arguments import Arguments
    from raftoral.replay.activity.context import Pulse
    from raftoral.replay.effects import Invocation
    from raftoral.replay.rules import Rules


class JobRequest(NamedTuple):
    """The call and the context of one attempt."""

    activity: str
    arguments: bytes
    errors: list[tuple[str, list[str]]] | None
    """The errors that a `.rwf` workflow declares for the activity, each with the names of its fields."""
    by_name: bool
    """Whether the workflow knows the activity only by name. The arguments are then raw data, such as JSON for a model,
    and the function's return type does not apply."""
    run_id: str
    workflow: str
    generation: int
    """The number of the run's current history. A retry or a continue-as-new starts the next."""
    key_generation: int
    """The generation in the default idempotency key. A retry of the run keeps it."""
    path: str
    """The step's name within its run."""
    attempt: int
    epoch: int
    """A number that grows with each new owner of the run."""
    heartbeat: bytes
    """The packed details of the last heartbeat of an earlier attempt."""
    key: str | None
    """The idempotency key, if the step has its own."""
    rules: int
    """The number of the run's `Rules`: the replay behaviour of the release that started it."""
    is_exact: bool
    """False for a workflow in Raftoral's own language (`.rwf`), whose values are plain data without Python types."""
    info: StepInfo | None
    """The facts about the step for a *transactional* activity, which commits a row with its result to the application's
    database, together with its work."""
    progress: tuple[int, int]
    """(attempts since the step last saved a new part, the most parts that an earlier attempt got through).

    A *part* is an intermediate result that an activity saves with `remember`, so that a later attempt can skip it."""
    newest_part: str
    """The name of the part that was saved last."""
    part_refusal: bytes
    """The packed error that the next new part gets, as when the history is full; empty for none."""
    run_labels: str = ""
    """The run's labels, in their stored form."""
    run_generation: int = 0
    """The number of the current history as the activity's context shows it, whereas ``generation`` is for logs and
    interceptors. A node of release 2.0 does not send this field, so it is 0 then."""
    # Set if the cluster was restored from a backup of release 2.0, which did not escape idempotency keys. A part whose
    # key is different with escaping may have been done under the old key, and is refused.
    doubts_escaped_keys: bool = False
    """See `ActivityContext`."""

    @classmethod
    def of(
        cls, call: Invocation, arguments: bytes, context: ActivityContext, labels: Attempting
    ) -> JobRequest:
        """Return the request for an attempt whose ``arguments`` are from `pack_arguments`."""
        # The *pulse* is the mutable state that an attempt shares with its owner, such as its heartbeat. Its `results`
        # supply the field `info`, which a transactional activity needs.
        results = context.pulse.results
        return cls(
            activity=call.activity,
            arguments=arguments,
            errors=None
            if call.errors is None
            else [(name, [*each]) for name, each in call.errors.items()],
            by_name=call.function is None,
            run_id=context.run_id,
            workflow=labels.workflow,
            generation=labels.generation,
            # The context's `generation` is the one in the idempotency key.
            key_generation=context.generation,
            path=context.path,
            attempt=context.attempt,
            epoch=context.epoch,
            heartbeat=pack(EXACT_VALUES.encode(context.last_heartbeat), floats=True),
            key=context.key,
            rules=context.rules.number,
            is_exact=context.rules.values.is_exact,
            info=None if results is None else results.info,
            progress=context.memory.progress,
            newest_part=context.memory.newest,
            part_refusal=pack_error(context.memory.refusal),
            run_labels=context.stored_labels,
            run_generation=context.run_generation,
            doubts_escaped_keys=context.doubts_escaped_keys,
        )

    def for_release_2_0(self) -> tuple[Any, ...]:
        """Return the fields to send to a worker of release 2.0, which knows no newer rules and no check of rows."""
        key, info = self.key, self.info
        default_key = f"{self.run_id}/{self.key_generation}/{self.path}"
        # This release turns the default key `bücher-1/0/pay` into `b%C3%BCcher-1/0/pay` (`fit_key`), and a worker of
        # 2.0 would not. An attempt must have the same key on any worker, so send the finished key as the step's own.
        if not key and rules_of(self.rules).fits_keys and fit_key(default_key) != default_key:
            key = fit_key(default_key)
        # In an ordinary attempt, `info.failure` is reused to list the rows of the run's earlier steps, and the worker
        # checks that the database still has them. A worker of 2.0 lacks that check, so clear the list. In a *probe*,
        # which only asks the database whether the step has committed, the field has a real failure and must stay.
        if info is not None and info.failure and not info.probe:
            info = info._replace(failure=pack(None))
        request = self._replace(rules=min(self.rules, RELEASE_2_0.number), key=key, info=info)
        # That worker refuses a request with more fields than it knows, so cut off the newer ones.
        return request[: self._fields.index("doubts_escaped_keys")]

    def labels(self) -> Attempting:
        """Return what identifies the attempt in log records and for interceptors."""
        return Attempting(
            self.run_id, self.workflow, self.generation, self.path, self.activity, self.attempt
        )

    def memory(self, known: Mapping[str, bytes]) -> Memory:
        """Return the object in which `remember` looks up parts. ``known`` has those of earlier attempts, by name."""
        memory = Memory(known, unpack_error(self.part_refusal), *self.progress)
        memory.newest = self.newest_part
        return memory

    def context(self, pulse: Pulse, memory: Memory) -> ActivityContext:
        """Return the attempt's context in the receiving process."""
        rules = rules_of(self.rules)
        return ActivityContext(
            RunId(self.run_id),
            self.key_generation,
            self.path,
            self.attempt,
            Epoch(self.epoch),
            result_as(unpack(self.heartbeat)),
            self.key,
            pulse,
            memory=memory,
            # A `.rwf` workflow uses the same rules, but with plain values.
            rules=rules if self.is_exact else for_language(rules),
            stored_labels=self.run_labels,
            run_generation=self.run_generation,
            doubts_escaped_keys=self.doubts_escaped_keys,
        )


def pack_error(error: BaseException | None) -> bytes:
    """Serialize the error that refuses a part; empty bytes for none."""
    return pack(to_fields(error)) if isinstance(error, RaftoralError) else b""


def unpack_error(data: bytes) -> RaftoralError | None:
    """Reverse `pack_error`."""
    return from_fields(cast("Any", unpack(data))) if data else None


def pack_arguments(call: Invocation, values: Values) -> bytes:
    """Return the stored form of a call's arguments. Raises an error for those that cannot be serialized."""
    args, kwargs = [*call.args], dict(call.kwargs)
    # `fast` converts and packs in one pass, and returns nothing for values that it cannot handle.
    if data := fast.pack_encoded([args, kwargs], values):
        return data
    stored = [values.encode(args, "args"), values.encode(kwargs, "kwargs")]
    return pack(stored, floats=True, names=("args", "kwargs"))


def split_arguments(data: bytes) -> tuple[Any, Any]:
    """Return the positional and the named arguments of a call, each still packed."""
    args, kwargs = cast("list[bytes]", wire.split(data))
    return wire.split(args), wire.split(kwargs)


def read_arguments(
    function: Callable[..., Any],
    rules: Rules,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    by_name: bool,
    plain: bool,
) -> Arguments:
    """Convert packed arguments to the types that the function declares.

    A call ``by_name`` may pass *raw data*, such as a dict for a Pydantic model, which is validated. With ``plain``, raw
    data is passed on as it is.
    """
    # `hints` has the type of each parameter. `to_validate` names those whose raw data must be converted or checked.
    hints = rules.hints.of(function)
    to_validate = converted_parameters(function) if by_name else ()

    def convert(data: bytes, name: str) -> Any:
        # The dict {"id": 7} is raw data. A value that was stored from an instance of a class is not, even in a call by
        # name, so it is read by its declared type below.
        if (plain or name in to_validate) and not holds_objects(value := unpack_trusted(data)):
            if plain:
                return fast.read_unchecked(data, Any, rules.values, name)
            return read_argument(function, value, name)
        # Read the stored value as its declared type. "Unchecked" describes the value: the sender may not have validated
        # it.
        return fast.read_unchecked(data, hints.get(name, Any), rules.values, name)

    return map_arguments(function, args, kwargs, convert)


def restore_arguments(
    function: Callable[..., Any], rules: Rules, packed: bytes, *, by_name: bool
) -> Arguments:
    """Reverse `pack_arguments` on a worker. The raw data of a call ``by_name`` stays raw, as on the run's owner."""
    args, kwargs = split_arguments(packed)
    # `binds` says whether the arguments fit the function's signature.
    if binds(function, args, kwargs):
        return read_arguments(function, rules, args, kwargs, by_name=by_name, plain=by_name)

    # They do not fit, as when a decorator supplies some of them. It is then unknown which annotation belongs to which
    # argument, so read each without a type.
    def read(data: bytes) -> Any:
        return fast.read_unchecked(data, Any, rules.values, "an argument")

    return tuple(map(read, args)), {name: read(data) for name, data in kwargs.items()}
