"""The web console: `pages` loads each page's data, `actions` defines its buttons, and `render` builds the HTML.

`raftoral.api.console` handles HTTP and authentication. All changes go through the HTTP API.
"""
