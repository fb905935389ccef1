"""A call is checked against its activity, if that is certain. `print` is reported once."""

from functools import cache

from raftoral import RESULT, Compute, Registry, Saga, activity, durable

registry = Registry()


@activity
def book(room: int, /, nights: int = 1, *, guest: str, note: str = "") -> str: ...


@registry.activity("rooms.free")
def free(booking: str) -> None: ...


@activity
def anything(*args: int, **kwargs: int) -> None: ...


@activity
@cache
def wrapped(room: int) -> None: ...


@durable
def stay(rooms: list[int], names: dict[str, str]):
    yield from Compute("a", book, 1, guest="ann")
    yield from Compute("b", book, 1)  ### RPY39: the activity `book` does not take
    yield from Compute("c", book, 1, 2, 3, guest="ann").retry(2)  ### RPY39: the activity `book` does not take
    yield from Compute("d", book, 1, guest="ann", pets=2)  ### RPY39: the activity `book` does not take
    yield from Compute("e", book, *rooms)
    yield from Compute("f", book, 1, **names)
    yield from Compute("g", anything, 1, b=2)
    yield from Compute("h", wrapped)
    yield from Compute("i", free)  # raftoral: allow RPY39 because a worker has another function
    yield from Saga(Compute("j", anything).compensate(free, RESULT))
    yield from Saga(Compute("k", anything).compensate(free))  ### RPY39: the activity `free` does not take
    print({1, 2})  ### RPY12: `print` writes its output again
    print({1, 2})  # raftoral: allow RPY12, RPY18 because it is for debugging
