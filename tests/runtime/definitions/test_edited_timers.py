"""An edit cannot give a started timer to another sleep, or make a loop catch up on periods that never were."""

import pytest

from raftoral import DefinitionRefused
from tests.runtime.definitions.releases import Project

pytestmark = pytest.mark.long

IMPORTS = "from datetime import timedelta\nfrom raftoral import Now, SleepUntil\n"
BILLING = """
due = yield from Now()
for n in range(3):
    due += timedelta(seconds={period})
    yield from SleepUntil(due){comment}
    yield from Compute(f"charge-{{n}}", "send", n)
"""
ALLOW = "  # raftoral: allow RPY38 because it must catch up"


@pytest.fixture
def app(tmp_path):
    """A project on one node."""
    return Project(tmp_path)


def billing(app, period, comment=""):
    """Return a release that charges three times."""
    return app.write(BILLING.format(period=period, comment=comment), more=IMPORTS)


@pytest.mark.parametrize("repair", [(60,), (10, ALLOW)], ids=["old dates", "comment"])
def test_a_shorter_period_parks_the_run_before_it_catches_up(app, repair):
    """The sleep that had started keeps its end."""

    @app.play
    async def _():
        await app.release(billing(app, 60))
        await app.start()
        await app.release(billing(app, 10))
        view = await app.view(after=70)
        assert (view.status, len(app.calls)) == ("parked", 1)
        assert "`run_version()`" in view.reason
        await app.release(billing(app, *repair))
        assert (await app.view(after=130)).status == "completed"
        assert len(app.calls) == 3


def test_past_periods_are_not_repeated(app):
    """An earlier date that no later one depends on continues the run."""

    @app.play
    async def _():
        await app.release(billing(app, 60))
        await app.start()
        await app.view(after=70)
        await app.release(billing(app, 10))
        assert ((await app.view(after=70)).status, len(app.calls)) == ("parked", 2)
        await app.release(billing(app, 55))
        assert (await app.view(after=130)).status == "completed"


@pytest.mark.parametrize("sleep", ["Sleep('1h')", "SleepUntil(now + timedelta(hours=1))"])
def test_an_unnamed_sleep_cannot_be_inserted_before_a_started_one(app, sleep):
    """A named one diverges as any new step does. Another length is accepted, and so is a sleep at the end."""

    def release(*sleeps):
        lines = "".join(f"yield from {each}\n" for each in sleeps)
        return app.release(app.write(f"now = yield from Now()\n{lines}", more=IMPORTS))

    @app.play
    async def _():
        await release(sleep)
        await app.start()
        with pytest.raises(DefinitionRefused, match="give inserted steps names"):
            await release("Sleep('1m')", sleep)
        await release(sleep, "Sleep('1m')")
        await release("Sleep('2h')", "Sleep('1m')")
        assert (await app.view()).status == "running"


@pytest.mark.parametrize(
    ("code", "old", "new"),
    [
        ("for each in {}:\n    yield from Sleep(each)", ["3d", "7d"], ["1d", "3d"]),
        (f"yield from Sleep({{!r}}){ALLOW}\nyield from Sleep('1d')", "1d", "2d"),
    ],
    ids=["loop", "comment"],
)
def test_a_length_may_pass_to_a_later_sleep(app, code, old, new):
    """No sleep is inserted."""

    @app.play
    async def _():
        await app.release(app.write(code.format(old)))
        await app.start()
        await app.release(app.write(code.format(new)))
        assert (await app.view()).status == "running"


def test_dates_that_have_passed_may_move(app):
    """Nothing can be repeated."""
    code = """
now = yield from Now()
for seconds in {}:
    yield from SleepUntil(now + timedelta(seconds=seconds))
yield from Sleep("1d")
"""

    @app.play
    async def _():
        await app.release(app.write(code.format((30, 60)), more=IMPORTS))
        await app.start()
        await app.view(after=70)
        await app.release(app.write(code.format((10, 20)), more=IMPORTS))
        assert (await app.view()).status == "running"


def test_a_sleep_cannot_be_inserted_through_a_helper(app):
    """Both sleeps are on one line, which has two callers."""

    def release(code):
        return app.release(app.write(code, more="def wait(span):\n    yield from Sleep(span)\n"))

    @app.play
    async def _():
        await release("yield from wait('1h')")
        await app.start()
        with pytest.raises(DefinitionRefused, match="give inserted steps names"):
            await release("yield from wait('1m')\nyield from wait('1h')")
        await release(f"yield from wait('1m'){ALLOW}\nyield from wait('1h')")
