"""An extension of Griffe, which reads only the source: a class that assigns its `__doc__` gets that text."""

import inspect

import griffe


class ComputedDocstrings(griffe.Extension):
    """Imports the classes that assign their `__doc__`."""

    def on_class_members(self, *, cls, agent, **_):
        """Replace the docstring of such a class, and add those that it assigns to its methods."""
        if "__doc__" not in cls.members:
            return
        methods = [each for each in cls.members.values() if not each.is_alias and each.is_function]
        for each in (cls, *(method for method in methods if not method.docstring)):
            if text := inspect.getdoc(griffe.dynamic_import(each.path)):
                each.docstring = griffe.Docstring(text, parent=each, parser=agent.docstring_parser)
