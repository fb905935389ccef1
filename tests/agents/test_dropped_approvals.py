"""A release changes a tool while its call waits for approval."""

import asyncio

import pytest
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, Tool, ToolApproved
from pydantic_ai.messages import (
    ModelResponse,
    TextPart,
    ToolCallPart,
)
from pydantic_ai.models.function import FunctionModel

from raftoral import UsageError
from raftoral.agents import Durable
from tests.agents.playing import attempt


def respond(messages, _info):
    """Ask for one refund, and then end."""
    first = ToolCallPart("refund", {"cents": 5}, tool_call_id="r")
    return ModelResponse([first if len(messages) == 1 else TextPart("done")])


def desk(function, name="refund", model=respond):
    """Return an agent whose only tool needs approval."""
    return Agent(
        FunctionModel(model),
        name="desk",
        tools=[Tool(function, name=name, requires_approval=True)],
        output_type=[str, DeferredToolRequests],
        capabilities=[Durable(by="deps")],
    )


def approve(agent, parts, approval=True):
    """Run the turn after the approval of a call that an earlier release has requested."""
    asked = asyncio.run(desk(lambda cents: None).run("refund it"))
    results = DeferredToolResults(approvals={"r": approval})
    turn = agent.run(
        message_history=asked.all_messages(), deferred_tool_results=results, deps="t-1"
    )
    return attempt(parts, turn)


@pytest.mark.parametrize(
    ("changed", "name"),
    [
        (lambda amount: None, "refund"),
        (lambda cents, why: None, "refund"),
        (lambda cents: None, "repay"),
    ],
)
def test_the_run_parks_until_the_call_fits_again(changed, name):
    """It is then executed once."""
    parts, paid = {}, []
    with pytest.raises(
        UsageError, match="cannot resume agent 'desk': the call of refund was approved"
    ):
        approve(desk(changed, name), parts)
    approve(desk(lambda cents, why="": paid.append(cents)), parts)
    assert paid == [5]


@pytest.mark.parametrize(
    ("verdict", "text"), [(False, "denied"), (ToolApproved(override_args={"euros": 1}), "euros")]
)
def test_the_model_is_told_of_a_denial_and_of_wrong_arguments_in_the_approval(verdict, text):
    """No release is at fault there, so the run does not park."""
    paid, requests = [], []

    def record(messages, info):
        requests.append(messages[-1])
        return respond(messages, info)

    approve(desk(lambda amount: paid.append({"amount": amount}), model=record), {}, verdict)
    ((part,),) = [each.parts for each in requests]
    assert (part.tool_call_id, paid) == ("r", [])
    assert text in str(part.content)
