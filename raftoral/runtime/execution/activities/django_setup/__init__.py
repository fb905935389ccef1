"""Gives activities what Django gives a request or a management command, also in a project without our app.

`raftoral.runtime.execution.activities.django_support` calls these modules, once a process has set Django up. Importing
them imports nothing of Django.
"""

from __future__ import annotations

from typing import Final

from raftoral.errors import UsageError

DATABASES_VARIABLE: Final = "_RAFTORAL_DJANGO_DATABASES"
"""Environment variable that makes a helper process set up Django.

It holds the database names, because a test runner changes them.
"""


class ProjectNotImported(UsageError):
    """The project's modules cannot be imported, so their signal receivers would miss what activities do."""

    # Stored failures name the module of their class, so this name must stay although the class is defined here.
    __module__ = "raftoral.runtime.execution.activities.django_context"

    outcome = "unknown"
    """Says that this error does not show whether the step has done its work.

    Before a step that commits a database transaction is recorded as failed, its activity is called once more, only to
    check whether the transaction has committed after all. If that call raises this error, it has checked nothing.
    """
