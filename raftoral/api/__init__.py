"""A node's HTTP and gRPC APIs: the ASGI application, and the server that runs it on the node's loop.

This package defines routes, status codes and JSON shapes, and contains no logic about runs. No other package
imports Starlette or uvicorn.
"""
