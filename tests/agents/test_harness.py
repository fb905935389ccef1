"""The capabilities of Pydantic AI Harness, with its own test suite for durable engines."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import ClassVar

import pytest

pytest.importorskip("pydantic_ai_harness", reason="the harness needs Pydantic AI 2.85")

from pydantic_ai import Agent
from pydantic_ai.durable_exec import conformance
from pydantic_ai.durable_exec.conformance import Support
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai_harness import CodeMode, ToolBudgets
from pydantic_ai_harness.conformance import HarnessDurableEngineSuite
from pydantic_ai_harness.spend_limits import Budget, SpendLimits
from pydantic_ai_harness.step_persistence import InMemoryStepStore, StepPersistence
from pydantic_ai_harness.timers import Timers

from raftoral import current_attempt
from raftoral.agents import Durable
from tests.agents.conformance import Engine, anyio_backend  # noqa: F401
from tests.agents.playing import Scripted, after_outage, fail_first, output_of

pytestmark = pytest.mark.long

IN_A_WORKSPACE = {
    *("CapabilityCreation", "Coder", "DeduplicateFileReads", "DynamicOutput", "FileSystem"),
    *("Freehand", "Macroscope", "Permissions", "PydanticAIDocs", "RepoContext", "Shell", "Skills"),
}
"""These cases start other programs."""


class TestHarness(HarnessDurableEngineSuite):
    """docs/reference/agents.md gives the reason for each case that is not supported."""

    scenarios: ClassVar = {
        "RunContext.enqueue_in_unit": HarnessDurableEngineSuite.scenarios[
            "RunContext.enqueue_in_unit"
        ]
    }
    support: ClassVar = {
        "Timers": Support(
            "refused", "Its timers live in one process", match="does not support durable"
        ),
        # The suite wants the number of an issue.
        "PruneToolResults": Support(
            "broken", "Its hook edits `ctx.messages`", match="^recovery recorded", issue=0
        ),
    }

    @pytest.fixture(autouse=True)
    def _durable_first(self, monkeypatch):
        """The suite lists the engine last, where `Durable` refuses the hooks around tools."""

        def build(*args, capabilities=(), **options):
            ordered = sorted(capabilities, key=lambda each: not isinstance(each, Durable))
            return Agent(*args, capabilities=ordered, **options)

        monkeypatch.setattr(conformance, "Agent", build)

    @pytest.fixture
    def engine(self):
        """Return the engine."""
        return Engine(by="prompt", stored_capabilities=True)

    @pytest.fixture
    def runs_background_in_foreground(self):
        """Tools run one at a time."""
        return True

    def marks(self, name):
        """Leave the slow cases out of CI."""
        if name == "BackgroundTools":
            return [
                pytest.mark.filterwarnings("ignore:`BackgroundTools` runs 'echo' in the foreground")
            ]
        return [pytest.mark.release] if name in IN_A_WORKSPACE else []

    def expected_requests(self, name):
        """`Peers` reads its mailbox before each of three requests, and after the last."""
        return {"peers.take": 4, "peers.send": 1} if name == "Peers" else None


@pytest.mark.parametrize(
    "budget", [{"per_tool": {"pay": 1}}, {"total": 1}, {"refuse_repeats": {"pay"}}]
)
def test_a_tool_budget_holds_after_an_outage(budget):
    """The second call is refused, as it is without the outage."""
    paid = []

    async def pay():
        paid.append(1)

    durable = Durable(by="prompt", stored_capabilities=True)
    model = Scripted(["pay"], after_outage(["pay"]), "done")
    output_of(Agent(model, tools=[pay], capabilities=[durable, ToolBudgets(**budget)]))
    assert paid == [1]


def test_spend_counts_once_and_a_used_budget_recovers():
    """Attempt 1 meets an outage, 2 is refused, and 3 comes on the next day."""
    totals = []

    def clock():
        return datetime(2030, 1, 1, tzinfo=UTC) + timedelta(days=current_attempt().attempt > 2)

    spend = SpendLimits(
        budgets=[Budget(usd=Decimal(2), window="day")], price=lambda _: Decimal(1), clock=clock
    )

    async def look():
        totals.append((await spend.status())[0].spent.usd)

    model = Scripted(["look"], after_outage(["look"]), ["look"], "done")
    agent = Agent(
        model, tools=[look], capabilities=[Durable(by="prompt", stored_capabilities=True), spend]
    )
    assert (output_of(agent), totals) == ("done", [1, 2, 1])


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("failing", ["model", "model twice"])
def test_a_script_pays_once(is_stored, failing, caplog):
    """The stored result of a script stands for its calls."""
    paid = []

    async def pay(order: str) -> str:
        paid.append(order)
        return "paid"

    async def respond(messages, _info):
        if len(messages) == 1:
            code = "[await pay(order='a'), await pay(order='b')]"
            return ModelResponse([ToolCallPart("run_code", {"code": code})])
        if current_attempt().attempt <= len(failing.split()):
            raise OSError
        return ModelResponse([TextPart("done")])

    durable = Durable(
        by="prompt", stored_capabilities=is_stored
    )  # raftoral: allow RPY38 because both are tested
    agent = Agent(FunctionModel(respond), tools=[pay], capabilities=[durable, CodeMode()])
    assert (output_of(agent), paid, caplog.messages) == ("done", ["a", "b"], [])


@pytest.mark.parametrize("capability", [Timers, lambda: StepPersistence(InMemoryStepStore())])
def test_without_the_option_nothing_is_refused(capability):
    """An engine would refuse timers, and a stable id would register one run twice."""

    async def work():
        fail_first()

    durable = Durable(by="prompt", stored_capabilities=False)
    assert (
        output_of(
            Agent(Scripted(["work"], "done"), tools=[work], capabilities=[durable, capability()])
        )
        == "done"
    )
