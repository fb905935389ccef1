"""A roll-out with typed children. The name of a wave says what goes wrong in it."""

from dataclasses import dataclass

from raftoral import (
    CallWorkflow,
    Cancelled,
    Compute,
    Flow,
    Parallel,
    ReceiveSignal,
    Registry,
    Saga,
    WorkflowFailed,
    activity,
    durable,
)


@dataclass(frozen=True)
class Wave:
    """Devices that are flashed together."""

    name: str


@dataclass(frozen=True)
class Report:
    """The outcome of a wave."""

    wave: Wave
    state: str


class Offline(Exception):
    """A device does not respond."""


class Bricked(Exception):
    """A device does not boot."""


@activity("fleet.note", idempotent=True)
def note(text: str) -> None:
    """Stand for any side effect."""


@activity("fleet.flash", idempotent=True, raises=(Offline, Bricked))
def flash(wave: Wave) -> Report:
    """Fail as the wave says."""
    if error := {"offline": Offline, "bricked": Bricked, "held": KeyError}.get(wave.name):
        raise error(wave.name)
    return Report(wave, "flashed")


def _flash_wave(wave: Wave) -> Flow[Report]:
    yield from Compute("drain", note, f"drain {wave.name}").compensate(note, "undrain")
    if wave.name == "gated" and not (yield from ReceiveSignal("go", bool)):
        raise WorkflowFailed("Vetoed")
    try:
        return (yield from Compute("flash", flash, wave))
    except WorkflowFailed as error:
        if error.name != "Offline":
            raise
        return Report(wave, "skipped")


@durable("wave", raises=(Bricked,))
def one_wave(wave: Wave) -> Flow[Report]:
    """Flash one wave."""
    return (yield from Saga(_flash_wave(wave)))


def _all_waves(waves: list[Wave]) -> Flow[str]:
    yield from Compute("pin", note, "pin").compensate(note, "unpin")
    first = yield from CallWorkflow("first", one_wave, waves[0])
    if waves[1:]:
        yield from Parallel(
            "rest", a=CallWorkflow("w", one_wave, waves[1]), b=CallWorkflow("w", one_wave, waves[2])
        )
    return first.state


@durable
def rollout(waves: list[Wave]) -> Flow[str]:
    """Flash one wave, and then two more at once."""
    try:
        return (yield from Saga(_all_waves(waves)))
    except Cancelled:
        yield from Compute("page", note, "page")
        raise
    except WorkflowFailed as error:
        if error.name == "Bricked":
            return "rolled back"
        return f"stopped by {error.name}"


registry = Registry(workflows=[rollout, one_wave], activities=[note, flash])
