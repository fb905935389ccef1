"""Implements ``Durable(stored_capabilities=True)``, and the refusal of an agent that may need it.

A *capability* is a plug-in of a Pydantic AI agent, with hooks and perhaps tools. An agent runs inside an activity.
`Durable` stores each model response and tool result as a *part*, an intermediate result of the activity, and a later
attempt reuses those. Without the option, that attempt loses what the other capabilities have done, such as counting
a budget.

- `state`: stores and restores what a tool call has changed in the capabilities' state
- `operations`: stores the results of ``@durable_operation`` methods and of waits for external events
- `engine`: the capabilities that make Pydantic AI dispatch those to us. Only this module needs Pydantic AI 2.85
- `unstored`: the refusal

It is an option, since Pydantic AI refuses some agents once they have a durable engine, and since a state may name
something that ended with its attempt, such as a temporary folder.
"""
