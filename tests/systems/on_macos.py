"""Uses a node in the current folder, in a process that imitates macOS."""

import time
from pathlib import Path

import pytest

from tests.systems import imitate


def main():
    """Fail on the first thing that does not work."""
    imitate.macos()

    from raftoral import BlockingNode, Client, Registry, UsageError, cli
    from raftoral.storage.engine import stored_engine
    from raftoral.storage.folder import Folder
    from raftoral.system import platforms
    from raftoral.transport.descriptors import raise_limit
    from tests.api.paths import keep

    raise_limit()
    assert platforms.open_files_max() == 1_024

    assert cli.main(["keys", "create", "keys.json"]) == 0
    assert {Path("keys.json").stat().st_ino, Path().stat().st_ino} <= {*imitate.full_syncs}

    now = [time.monotonic()]
    folder = Folder("marks", clock=lambda: now[0])
    now[0] += 5  # The mark is due to be synced.
    folder.mark(7)
    folder.close()

    options = {"data": "data", "listen": "127.0.0.1:0", "http": "127.0.0.1:0", "trust": "user"}
    with BlockingNode(Registry(workflows=[keep]), groups=1, **options) as node:
        with Client(node.url) as client:
            assert client.run("keep", 7, id="k") == 7
        assert cli.main(["backup", "backup.rbk", "--node", "data"]) == 0
    with BlockingNode(Registry(workflows=[keep]), **options) as node:
        assert node.show("k").result == 7
        assert "--insecure" in node.node._engine.transport.user_rejection(None)
    with BlockingNode(Registry(workflows=[keep]), insecure=True, **options) as node:
        seed = node.status().nodes[0].address
        with pytest.raises(UsageError, match="--tls, or --insecure"):
            BlockingNode(listen="127.0.0.1:0", join=seed).start()
        BlockingNode(listen="127.0.0.1:0", join=seed, insecure=True).start().stop()
    assert stored_engine("data") == "sqlite"
    assert cli.main(["restore", "backup.rbk", "--data", "restored"]) == 0


if __name__ == "__main__":
    main()
