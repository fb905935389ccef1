"""Gives activities what Django gives a request or a management command, also in a project without our app.

`raftoral.runtime.execution.activities.django_support` calls these modules, once a process has set Django up. Importing
them imports nothing of Django.
"""
