"""Handlers for an existing run: its history, messages, owner, end and removal.

Messages wait in `mail`; `signal_mail` and `update_mail` accept them. `callbacks` stores callbacks, `callback_tokens`
encodes their tokens, and `callback_holders` accepts their results.
"""
