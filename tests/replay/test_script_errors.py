"""An error matches its filters whether its file runs as a script or is loaded as a module."""

import sys

import pytest

from raftoral.registry.apps import load_app
from raftoral.replay.effects.activities import error_names, matches_any
from raftoral.replay.errors import failures


def declined_in(module, qualname="Declined"):
    """Return an error class as it is in a module of this name."""
    return type("Declined", (Exception,), {"__module__": module, "__qualname__": qualname})


def matches(declared, raised, exact):
    """Return whether a filter of the class ``declared`` takes the stored form of an error of the class ``raised``."""
    classes = failures._class_names(raised(), nested=True)
    return matches_any(error_names(declared, "raises"), "Declined", classes, exact)


@pytest.fixture(autouse=True)
def _no_applications(monkeypatch):
    monkeypatch.setattr(failures, "LOADED_APPLICATIONS", set())


@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("qualname", ["Declined", "Card.Declined"])
@pytest.mark.parametrize(
    ("module", "is_match"),
    [("shop", True), ("store.shop", True), ("op", False), ("other.shop", False)],
)
def test_a_script_recognizes_its_errors_from_a_worker(
    monkeypatch, module, is_match, qualname, exact
):
    """The worker has loaded the same file, alone or in its package."""
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "/srv/store/shop.py", raising=False)
    declared, raised = declined_in("__main__", qualname), declined_in(module, qualname)
    assert matches(declared, raised, exact) == is_match


def test_a_command_recognizes_the_errors_of_its_application_as_a_script(tmp_path, monkeypatch):
    """It works in both directions, and only for that application."""
    (file := tmp_path / "corner_shop.py").write_text("")
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, file.stem, None)
    loaded, script = declined_in(file.stem), declined_in("__main__")
    assert not matches(loaded, script, True)
    load_app(str(file))
    assert matches(loaded, script, True)
    assert matches(script, loaded, True)
    assert not matches(declined_in("other"), script, True)
