"""The web console: `pages` gathers what a page shows, `actions` what can be done there, `render` makes the HTML.

It knows no HTTP and no tokens; `raftoral.api.console` serves it. All changes go through the HTTP API.
"""
