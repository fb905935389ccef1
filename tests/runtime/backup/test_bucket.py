"""Backups in a bucket have the guarantees of those in a folder, and a URL is never taken for a path."""

import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from raftoral import UsageError, cli, settings
from raftoral.runtime.backup import regular
from raftoral.runtime.backup.backup_bucket import BackupBucket
from raftoral.runtime.backup.bucket import PART_BYTES, location
from raftoral.runtime.backup_urls import parse_url
from raftoral.runtime.monitoring import background_tasks
from raftoral.security.keys import create_ring
from tests.runtime.backup.backed_up import order
from tests.runtime.backup.s3 import KEY, SECRET, TOKEN, s3_server, store_on
from tests.runtime.backup.test_regular import check_restores, node_of
from tests.waiting import until

WITH_KEYS = f"s3://{KEY}:{SECRET}@copies/shop"


@pytest.fixture(scope="module")
def port():
    """Return the port of an S3 server."""
    with s3_server() as port:
        yield port


@pytest.fixture
def store(port):
    """Return an empty bucket."""
    with store_on(port) as store:
        yield store


@pytest.fixture(autouse=True)
def _hurry(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(regular, "RETRY_S", 0.1)
    monkeypatch.setattr(background_tasks, "FAILING_S", 1)


def old_names(count, cluster):
    """Return the names of backups from one hour."""
    return [f"auto-20200101-03{n:02}00-1.{cluster}.backup" for n in range(count)]


def with_a_run(data, **options):
    """Create a data folder with the run `a`, and return its cluster."""
    with node_of(data, **options) as node:
        node.start(order, id="a")
        return node.status().cluster


def failure(node):
    """Return the text of the warning about backups, if there is one."""
    warnings = node.status().warnings
    return next((each.text for each in warnings if each.code == "background_failing"), None)


def command(*words):
    """Return the exit code of a command."""
    return cli.main([*map(str, words)], ends_process=False)


def has_keys(text):
    """Return whether a text has any part of the credentials."""
    return any(each in text for each in (KEY, SECRET, TOKEN))


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("s3://copies", "s3://copies"),
        ("S3://copies//shop/eu/", "s3://copies/shop/eu"),
        (Path("s3://copies/shop"), "s3://copies/shop"),
        *((each, "s3://...") for each in (WITH_KEYS, "s3://", "s3:///shop", "s3://b/c?key=1")),
        *((each, "s3://...") for each in ("s3://b/../c", "s3://b/c\n", '"s3://b"', " s3://b")),
        ("s3://key:se/cret@copies", "s3://..."),
        (Path("gs://copies/shop"), "gs://..."),
        ("https://key:secret@example.com/copies", "https://..."),
        ("file:///backups", "file://..."),
        *(
            (each, "None")
            for each in ("s3", "./s3://b", "/mnt/s3:/b", "C:/backups", "12:30.backup")
        ),
    ],
)
def test_a_url_is_told_from_a_path(given, shown):
    """What is shown means the same when it is read again."""
    url = parse_url(given)
    assert str(url) == shown
    assert url is None or parse_url(shown) == url


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("gs://copies/shop", "the only URL for backups is s3://"),
        (WITH_KEYS, "put the keys and the endpoint in AWS_ variables"),
        ("s3://copies/shop", "pip install 'raftoral[s3]'"),
    ],
)
def test_an_unusable_url_is_refused_with_its_remedy(url, remedy, monkeypatch, capsys, tmp_path):
    """Nothing is created in the working directory, and no output has the keys."""
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(UsageError, match=re.escape(remedy)) as refusal:
        node_of("data", backups=url).start()
    assert not has_keys(str(refusal.value))
    for words in (["backup", url], ["restore", url, "--data", "new"]):
        assert command(*words) == 2
        shown = capsys.readouterr().err
        assert (remedy in shown, has_keys(shown)) == (True, False)
    assert command("config", "--backups", url, "--json") == 0
    assert json.loads(capsys.readouterr().out)["backups"]["value"] == str(parse_url(url))
    assert {each.name for each in tmp_path.iterdir()} <= {"data"}


@pytest.mark.long
def test_a_node_with_data_starts_with_an_unusable_url(monkeypatch, caplog):
    """So does an empty one, if only the variable has it. `doctor` has the remedy."""
    monkeypatch.setenv("RAFTORAL_BACKUPS", WITH_KEYS)
    with_a_run("data", **settings())
    assert "so a new cluster starts" in caplog.text
    with node_of("data", backups=WITH_KEYS) as node:
        assert "to s3://... (the URL is invalid; write s3://" in until(lambda: failure(node))
        assert not has_keys(f"{caplog.text} {node.metrics()} {node.status()} {node.config}")


@pytest.mark.long
def test_a_lost_disk_is_restored_from_the_bucket(store, capsys):
    """The backup has no plaintext, only this cluster's outdated objects go, and the refusal names the command."""
    create_ring(keys := Path("keys"))
    with node_of("lost", encryption=keys) as node:
        node.start(order, id="a")
        node.start(order, id="b")
        node.signal("b", "paid", "a secret")
        cluster = node.status().cluster
    own = old_names(9, cluster)
    others = ["notes.txt", *(f"deeper/{each}" for each in old_names(2, cluster))]
    store.put(*own, *others)
    with node_of("lost", encryption=keys, backups=store.url):
        until(lambda: own[2] not in store.names())
    (new,) = {*store.names()} ^ {*own[3:], *others}
    assert b"a secret" not in store.get(new)
    with pytest.raises(UsageError, match="has no data, but there are backups") as refusal:
        node_of("new", backups=Path(store.url)).start()
    advice = shlex.split(re.search("`(.*)`", str(refusal.value))[1])
    assert advice[:3] == ["raftoral", "restore", f"{store.url}/{new}"]
    check_restores(store.url, "new", encryption=keys)
    assert f"the newest backup is {store.url}/{new}" in capsys.readouterr().out


@pytest.mark.long
def test_a_restore_chooses_between_no_clusters(store, capsys):
    """It lists the last backup of each. A prefix without any, and a missing object, are refused too."""
    assert command("restore", store.url, "--data", "new") == 2
    assert command("restore", f"{store.url}/x.backup", "--data", "new") == 2
    assert re.search("has no backups.*404", capsys.readouterr().err, re.DOTALL)
    lost, empty = old_names(2, "lost"), old_names(3, "empty")
    store.put(*lost, *empty)
    assert command("restore", store.url, "--data", "new") == 2
    assert re.findall(r"auto\S+", capsys.readouterr().err) == [empty[-1], lost[-1]]
    assert not Path("new").exists()


@pytest.mark.long
def test_the_command_checks_its_upload_and_overwrites_nothing(store, capsys):
    """A failed upload leaves no object, and a failed download no folder."""
    with node_of("data") as node:
        node.start(order, id="a")
        for faults in ({"GET": "corrupt"}, {"GET": "deny"}, {"PUT": "deny"}):
            store.faults = faults
            assert command("backup", store.url, "--node", "data") != 0
            assert store.names() == []
        store.faults, named = {}, f"{store.url}/für 100% ~[1].backup"
        codes = [command("backup", each, "--node", "data") for each in (store.url, named, named)]
    assert codes == [0, 0, 2]
    assert re.fullmatch(r"für 100% ~\[1].backup manual-[\d-]+.backup", " ".join(store.names()))
    assert not has_keys(str(capsys.readouterr()))
    store.faults = {"GET": "cut"}
    assert command("restore", named, "--data", "new") == 1
    shown = capsys.readouterr().err
    assert f"cannot read {named}: a request to read failed: the response was cut off" in shown
    assert not Path("new").exists()
    store.faults = {}
    check_restores(store.url, "new")


@pytest.mark.long
@pytest.mark.parametrize(
    ("faults", "cause", "added"),
    [
        ({"PUT": "deny"}, "a request to write failed: the store responded 403 AccessDenied", 0),
        ({"DELETE": "deny"}, "a request to delete failed: the store responded 403 AccessDenied", 1),
        ({"GET": "corrupt"}, "the store has returned other bytes than were written", None),
        ({"GET": "corrupt", "DELETE": "deny"}, "a request to delete failed", 1),
    ],
)
def test_doctor_warns_for_as_long_as_the_store_fails(store, caplog, faults, cause, added):
    """That is at the default interval. Older backups stay, uploads do not pile up, and no key gets out."""
    own = old_names(8, with_a_run("data"))
    store.put(*own)
    store.faults = faults
    with node_of("data", backups=store.url) as node:
        until(lambda: cause in (failure(node) or ""))
        assert not has_keys(f"{caplog.text} {node.metrics()} {node.status()}")
        assert store.names()[:8] == own
        assert added is None or len(store.names()) == 8 + added
        store.faults = {}
        until(lambda: not failure(node))
    assert store.names()[:-1] == own[2:]
    stored = (each.read_bytes() for each in Path("data").rglob("*") if each.is_file())
    assert not has_keys(b"".join(stored).decode("latin-1"))


@pytest.mark.long
@pytest.mark.in_ci(2)
@pytest.mark.parametrize("kind", ["PUT", "GET", "DELETE", "LIST"])
def test_runs_and_a_stop_do_not_wait_for_the_store(store, monkeypatch, kind):
    """The proxy is in this process, so this also shows that a request releases the GIL."""
    monkeypatch.setattr(regular, "RESPONSE_S", 1)
    store.put(*old_names(8, with_a_run("data")))
    store.faults = {kind: "hang"}
    with node_of("data", backups=store.url) as node:
        until(store.is_hanging.is_set)
        node.signal("a", "paid", "p-1")
        assert node.wait("a").result == "p-1"
        until(lambda: failure(node))


@pytest.mark.long
def test_an_empty_node_refuses_a_bucket_that_it_cannot_list(store, monkeypatch):
    """Each refusal names its cause."""
    with pytest.raises(UsageError, match="404 NoSuchBucket"):
        node_of("data", backups="s3://missing/shop").start()
    store.faults = {"LIST": "deny"}
    with pytest.raises(UsageError, match="403 AccessDenied"):
        node_of("data", backups=store.url).start()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"127.0.0.1:{store.port}")
    with pytest.raises(UsageError, match="must start with https://"):
        node_of("data", backups=store.url).start()
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", f"{KEY}\n")
    with pytest.raises(UsageError, match="AWS_ACCESS_KEY_ID contains a space or a newline"):
        node_of("data", backups=store.url).start()


@pytest.mark.long
def test_an_upload_in_parts_appears_whole_or_not_at_all(store):
    """One that is discarded leaves no parts."""
    content, file = os.urandom(2 * PART_BYTES + 1), location(store.url) / "large"
    series = BackupBucket(location(store.url), "own", 1)
    series.start()
    series.write(content)
    until(store.has_unfinished_uploads)
    series.discard()
    assert (store.names(), store.has_unfinished_uploads()) == ([], False)
    with file.create() as write:
        write(content)
    with file.open() as source:
        assert source.read(7) + source.read(len(content)) == content


@pytest.mark.long
def test_the_url_wins_over_the_applications_own_bucket(store, monkeypatch):
    """Other libraries read these variables too."""
    monkeypatch.setenv("AWS_BUCKET", "uploads")
    monkeypatch.setenv("AWS_BUCKET_NAME", "uploads")
    store.put("one")
    assert [each.name for each in location(store.url).iterdir()] == ["one"]
