"""Effects that are lost, and yields of no effect."""

from datetime import timedelta

import raftoral
from raftoral import Callback, Checkpoint, Compute, Flow, Log, Parallel, Saga, Sleep, activity, durable


@activity("a.work")
def work(name: str) -> str:
    return name


async def fetch(name: str) -> str:
    return name


plain = activity("a.plain")(len)


def helper(name: str) -> Flow[str]:
    return (yield from Compute("helped", work, name))


@durable
def lost(name: str) -> Flow[object]:
    status = yield from Checkpoint("status", "new")
    Compute("x", work, name)  ### RPY01: `Compute("x", work, name)` is created but never yielded
    Compute("y", work, name).retry(3).timeout("1s")  ### RPY01: `Compute("y", work, name).retry(3).timeout("1s")` is created
    status.set("old")  ### RPY01: `status.set("old")` is created but never yielded
    raftoral.Sleep("1s")  ### RPY01: `raftoral.Sleep("1s")`
    helper(name)  ### RPY01: the steps of `helper(name)` never run
    kept = Compute("z", work, name)  ### RPY01: `Compute("z", work, name)` is created
    if kept:
        pass
    text = helper(name)
    later = text  ### RPY01: the steps of `text` never run
    other = helper(name)  ### RPY01: the steps of `helper(name)` never run
    pending = yield from Callback("c", str)
    pending.wait()  ### RPY01: `pending.wait()` is created
    return Sleep("1s")  ### RPY01: `Sleep("1s")` is created


@durable
def wrong(name: str) -> Flow[object]:
    yield  ### RPY02: nothing is yielded here
    yield 1  ### RPY02: `1` is a value
    yield f"{name}"  ### RPY02: `f"{name}"` is a value
    yield Compute  ### RPY02: `Compute` is the class
    yield helper(name)  ### RPY02: `helper(name)` is a generator of effects
    yield Saga(helper(name))  ### RPY02: a saga must be run with `yield from` ### RPY03: the step `helped` of `helper`
    yield [Log("a"), Log("b")]  ### RPY02: a list of effects is not an effect
    yield from [Log("a"), helper("b")]  ### RPY02: a list of effects is not an effect
    yield len(name)  ### RPY02: `len(name)` is a value
    yield ()  ### RPY02: `()` is a container
    yield from ()
    yield from []
    unknown = yield from Compute("x", "some.activity", name)
    yield unknown


@durable
def durations(count: int, pause: timedelta) -> Flow[None]:
    yield from Sleep(10)  ### RPY07: `10` is a number, not a duration
    yield from Sleep(pause)
    yield from Sleep(pause * 2)
    yield from Compute("a", work, "x").timeout(count)  ### RPY07: `count` is a number
    yield from Compute("b", work, "x").retry(3, first=0.5).deadline("1m")  ### RPY07: `0.5` is a number
    yield from Compute("c", work, "x").retry(3, first="1s").timeout(pause)


@durable
def direct(name: str) -> Flow[object]:
    yield from Log(name)
    text = work(name)  ### RPY05: the activity `work` is called directly
    size = plain(name)  ### RPY05: the activity `plain` is called directly
    more = fetch(name)  ### RPY06: `fetch` is async, and nothing awaits it
    return [work(one) for one in name]  ### RPY05: the activity `work`


@durable("waits")
async def waits(name: str):  ### RPY06: `waits` is async
    await fetch(name)  ### RPY06: a workflow has no event loop ### RPY06: `fetch` is async
    async for one in name:  ### RPY06: a workflow has no event loop
        pass
