"""Finds the stored work of an agent by an id that the user names: ``Durable(by="deps.ticket_id")``.

One run of an agent is a *turn*, and these turns are *keyed* by that id. `turn` has the case that needs this.

A response is *kept* once a tool call has started after it: in its turn, or in another after its turn ended. A later
attempt reuses a kept response by its position, and any other only for an equal request.

Invariant: a turn does new work only after it has reached the calls that earlier attempts started in its earlier steps.

These names are permanent, since idempotency keys digest them. Capitals are digests, since names are not encrypted.
Inside ``desk~by.deps.id-ID``::

    turn-RESPONSES-INPUT   a turn, named after the responses in its first history, and that history with the prompt
    ~begun                 an attempt has sent this prompt, if ``by`` names it
    ~renamed               another agent's work for this id holds the step no more: it has once, or both agents have run
    ~several               an attempt had several turns with this id
    ~several-RESPONSES     and their histories had the same responses
    ~ambiguous             and they were refused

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
