"""The helpers of `test_sdk_recipe.py` that other tests use too."""

from uuid import uuid4


def calls(*pairs):
    """Return a message that calls tools, each given as its name and the text of its arguments."""
    functions = [{"name": name, "arguments": arguments} for name, arguments in pairs]
    return {
        "tool_calls": [{"id": uuid4().hex, "type": "function", "function": f} for f in functions]
    }


def completion(message, reason="stop"):
    """Return the body of a response."""
    choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": reason}
    return {"id": "c", "object": "chat.completion", "created": 1, "model": "m", "choices": [choice]}
