"""Finds the stored work of an agent by an id that the user names: ``Durable(by="deps.ticket_id")``.

An AI agent inside an activity refunds ticket 7, and its node dies. The activity's next attempt starts the agent again,
with a prompt that now has another time in it. If stored work were found by the prompt, the agent would refund again. So
the work is stored under the ticket's id. One run of an agent is a *turn*, and each of its requests to the model is a
*step*.

A model's response is *kept* once a tool call may have acted on it: the call has started after it in the same turn, or
in another turn after this one ended. A later attempt reuses a kept response by the number of its step, and any other
response only for an equal request.

Invariant: a turn does new work only after it has reached the calls that earlier attempts started in its earlier steps.

The work is stored as named results in the history of the workflow's run. The names are permanent, since idempotency
keys digest them. Names are not encrypted, so they contain digests of the user's data, shown here in capitals. For the
agent ``desk``, these names are inside ``desk~by.deps.id-ID``::

    turn-RESPONSES-INPUT   a turn, named after the responses in its first history, and that history with the prompt
    ~begun                 an attempt has sent this prompt, if ``by`` names it
    ~renamed               do not suspect a rename: an operator was asked already, or two agents share this id
    ~several               an attempt had several turns with this id
    ~several-RESPONSES     two of those turns had the same responses in their histories
    ~ambiguous             two of those turns could not be told apart, and were refused

Inside a turn::

    request-2-REQUEST                          a response of step 2
    request-2-REQUEST/~kept                    it is kept, although it has started no call
    request-2-REQUEST/refund-CALL/~started     the arguments of a call; also ``~started-approved``, ``~started-output``
    request-2-REQUEST/refund-CALL/~asked       the arguments that its approver sees
    request-2-REQUEST/refund-CALL/~outer       the call that made this one through ``ctx.tool_manager``, if any
    request-2-REQUEST/refund-CALL/~sent-0      a request to an MCP server; ``~closed-0`` allows another
    request-2-REQUEST/refund-CALL              the outcome of the call
    request-2-REQUEST/output-CALL/~values      the values of an output that has no function
    request-2-REQUEST/output-CALL/~verdict     the outcome of its validators
"""
