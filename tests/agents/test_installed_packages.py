"""The classes of an application are digested with all their contents, even if it is installed like a library."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from raftoral.agents.digests import digest
from raftoral.replay.activity.context import current
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests.agents.playing import attempt_with

RECORD = {"RECORD": "shop/__init__.py,,\n", "METADATA": "Name: shop\n"}
LOCAL = RECORD | {"direct_url.json": '{"url": "file:///shop", "dir_info": {}}'}
SOURCE = """
class Deps:
    def __init__(self, name):
        self._name = name

def serve(): ...
"""


@pytest.mark.parametrize(
    ("metadata", "has_activity", "rules", "is_read"),
    [
        ({}, False, CURRENT, True),
        (LOCAL, False, CURRENT, True),
        (RECORD | {"METADATA": "Name: shop\nRequires-Dist: raftoral>=0.5\n"}, False, CURRENT, True),
        (RECORD, True, CURRENT, True),
        (RECORD, False, CURRENT, False),
        ({"METADATA": "Name: Shop\n"}, False, CURRENT, False),
        (LOCAL | {"INSTALLER": "conda\n"}, False, CURRENT, False),
        (LOCAL, True, RELEASE_0_4, False),
    ],
)
def test_which_installed_packages_are_the_applications(
    tmp_path, monkeypatch, metadata, has_activity, rules, is_read
):
    """A run of release 0.4 keeps the names of its parts."""
    folder = tmp_path / "site-packages"
    for name, text in metadata.items():
        (folder / "shop-1.dist-info").mkdir(parents=True, exist_ok=True)
        (folder / "shop-1.dist-info" / name).write_text(text)
    shop = ModuleType("shop")
    shop.__file__ = str(folder / "shop" / "__init__.py")
    exec(SOURCE, vars(shop))
    monkeypatch.setitem(sys.modules, "shop", shop)
    with attempt_with({}, rules):
        current().memory.activity = shop.serve if has_activity else None
        assert (digest(shop.Deps("ann")) != digest(shop.Deps("bob"))) == is_read
