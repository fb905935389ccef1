"""The HTTP client for processes that are not nodes. No other package imports httpx2 or aiohttp."""
