"""A payment provider for the recipes of the guides, in which `print` stands for the provider's API."""

import runpy

from raftoral import current_attempt
from tests.docs.check import ROOT, blocks_of


def program_of(page):
    """Return the Python blocks of a page that are run, as one text."""
    blocks = [each for each in blocks_of(ROOT / page) if not each.said("not run:")]
    return "\n\n".join(each.text for each in blocks if each.language == "python")


class Ledger:
    """Books each request, unless it has a key that was booked before.

    After the first booking of each step or tool call, it calls ``fault``, such as `World.die`. Until that is
    set, it ignores requests, since a page runs its own examples while it is loaded.
    """

    def __init__(self, folder):
        self.entries = []
        self.fault = None
        self.repeats = 0
        self._folder = folder
        self._keys = set()

    def load(self, text):
        """Run a program whose `print` is this provider, and return its names."""
        file = self._folder / f"recipe_{len([*self._folder.iterdir()])}.py"
        file.write_text(text)
        return runpy.run_path(str(file), {"print": self.request})

    def request(self, *words, **_options):
        """Book the words, without the key."""
        if self.fault is None:
            return
        text, key = " ".join(map(str, words)), current_attempt().idempotency_key
        if key in self._keys and key in text:
            self.repeats += 1
            return
        self.entries.append(text.replace(key, "").strip())
        if key not in self._keys:
            self._keys.add(key)
            self.fault()

    def activity(self, name, result=None):
        """Return a mock that sends its key, for an activity that a recipe only names."""

        def call(*_args, **_kwargs):
            self.request(name, current_attempt().idempotency_key)
            return result

        return call
