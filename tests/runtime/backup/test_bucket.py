"""Backups in a bucket have the guarantees of those in a folder, and a URL is never taken for a path."""

import json
import os
import re
import shlex
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from raftoral import UsageError, cli, settings
from raftoral.runtime.backup import regular
from raftoral.runtime.backup.backup_bucket import BackupBucket
from raftoral.runtime.backup.bucket import PART_BYTES, BucketError, location
from raftoral.runtime.backup_urls import parse_url
from raftoral.runtime.monitoring import background_tasks
from raftoral.security.keys import create_ring
from raftoral.storage.backup import BackupWriter, Head
from tests.runtime.backup.backed_up import order
from tests.runtime.backup.regular import check_restores, header, node_of
from tests.runtime.backup.s3 import KEY, SECRET, TOKEN, s3_server, store_on
from tests.storage.searching import contents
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
    """Return the texts of the warnings about backups."""
    warnings = node.status().warnings
    return "\n".join(each.text for each in warnings if each.code == "background_failing")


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


@pytest.mark.parametrize("name", ["nas:", "gs:", "my nas:", "12:30:"])
def test_a_first_folder_that_ends_in_a_colon_is_a_folder_if_it_exists(name, tmp_path, monkeypatch):
    """A node decides that in its own working folder."""
    forms = [f"{name}/b", f"{name}//b", Path(f"./{name}/b")]
    assert all(map(parse_url, forms))
    Path(name).mkdir()
    assert [*map(location, forms)] == [Path(name, "b")] * 3
    config = node_of(None, backups=forms[2]).config.anchored()
    monkeypatch.chdir(name)
    assert config.backups == str(tmp_path / name / "b")
    assert replace(config, backups=forms[0]).anchored().backups == config.backups


@pytest.mark.parametrize(
    "given", ["s3://b/c", "S3:/b", Path("s3://b"), WITH_KEYS, "x" * 999 + ":/b"]
)
def test_no_folder_captures_a_url_of_s3(given):
    """Nor is a name too long to ask for."""
    before = parse_url(given)
    for name in ("s3:", "S3:"):
        Path(name).mkdir(exist_ok=True)
    assert parse_url(given) == before is not None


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
    """An empty one does not, even if only the variable has it. `doctor` has the remedy."""
    monkeypatch.setenv("RAFTORAL_BACKUPS", WITH_KEYS)
    with pytest.raises(UsageError, match="has no data") as refusal:
        node_of("data", **settings()).start()
    assert not has_keys(str(refusal.value))
    monkeypatch.delenv("RAFTORAL_BACKUPS")
    with_a_run("data")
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


@pytest.mark.in_ci(1)
@pytest.mark.long
@pytest.mark.parametrize(
    ("faults", "cause", "added"),
    [
        ({"PUT": "deny"}, "a request to write failed: the store responded 403 AccessDenied", 0),
        ({"DELETE": "deny"}, "a request to delete failed: the store responded 403 AccessDenied", 1),
        ({"GET": "corrupt"}, "the store has returned other bytes than were written", None),
        ({"GET": "corrupt", "DELETE": "deny"}, "other bytes than were written", None),
    ],
)
def test_doctor_warns_for_as_long_as_the_store_fails(store, caplog, faults, cause, added):
    """That is at the default interval. Older backups stay, and no key gets out."""
    own = old_names(8, with_a_run("data"))
    store.put(*own)
    store.faults = faults
    with node_of("data", backups=store.url) as node:
        until(lambda: cause in failure(node))
        assert not has_keys(f"{caplog.text} {node.metrics()} {node.status()}")
        assert store.names()[:8] == own
        assert added is None or len(store.names()) == 8 + added
        store.faults = {}
        until(lambda: not failure(node) and store.names()[:-1] == own[2:])
    assert not has_keys(contents(Path("data")).decode("latin-1"))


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


@pytest.mark.long
def test_a_restore_names_what_is_no_backup_and_what_it_cannot_read(store, capsys):
    """It ignores the first. The second may be the newest backup, or of another cluster, so it does not choose."""
    store.put("pg.backup", content=b"PGDMP")
    assert command("restore", store.url, "--data", "new") == 2
    assert f"has no backups: {store.url}/pg.backup is no backup of" in capsys.readouterr().err
    with node_of("data") as node:
        node.start(order, id="a")
        assert command("backup", f"{store.url}/good.backup", "--node", "data") == 0
    store.put("cold.backup", content=header("other"))
    store.faults = {"GET cold.backup": "deny"}
    assert command("restore", store.url, "--data", "new") == 2
    shown = capsys.readouterr().err
    assert re.search(r"cold.backup cannot be read \(.* 403 .*good.backup", shown, re.DOTALL)
    assert ("several clusters" in shown, has_keys(shown)) == (False, False)
    store.direct.delete("shop/cold.backup")
    check_restores(store.url, "new")
    assert f"ignored: {store.url}/pg.backup is no backup" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("fault", ["deny", "hang"])
def test_backups_continue_while_deletions_fail(store, monkeypatch, fault):
    """An object that has failed its check stays, but displaces no good backup. The last success is true."""
    monkeypatch.setattr(regular, "RESPONSE_S", 1)
    monkeypatch.setattr(regular, "REST_FACTOR", 0)
    store.put(*old_names(8, with_a_run("data")))
    store.faults = {"GET": "corrupt", "DELETE": fault}
    with node_of("data", backups=store.url, backups_every=1) as node:
        until(lambda: len(store.names()) >= 10)
        assert re.search(r'success.*task="backup".* 0', node.metrics())
        store.faults = {"DELETE": fault}
        until(lambda: re.search(r'success.*task="backup".* [1-9]', node.metrics()))
        until(lambda: "cannot delete old" in failure(node) and "cannot write" not in failure(node))


@pytest.mark.long
def test_a_refused_deletion_stops_no_other_and_an_unchecked_object_does_not_count(store):
    """Such an object is neither a recent backup, nor one of the seven that stay."""
    own, series = old_names(10, "own"), BackupBucket(location(store.url), "own", 1)
    writer = BackupWriter()
    content = writer.head(Head("own", 1, 1)) + writer.end()

    def back_up(content):
        series.start()
        series.write(content)
        series.finish(lambda: None)
        return store.names()[-1]

    store.put(*own)
    with pytest.raises(BucketError, match="other bytes"):
        back_up(content[:-1])
    bad = store.names()[-1]
    assert (series.age_s() > 86400, series.undeleted_failures()) == (True, 1)
    good = back_up(content)
    store.faults = {f"DELETE {own[0]}": "deny", f"DELETE {bad}": "deny"}
    with pytest.raises(BucketError, match="delete failed"):
        series.delete_old(lambda: None)
    assert (store.names(), series.undeleted_failures()) == ([own[0], *own[4:], bad, good], 0)
    store.faults = {}
    series.delete_old(lambda: None)
    assert store.names() == [*own[4:], good]


@pytest.mark.long
@pytest.mark.parametrize("size", [1, PART_BYTES + 1])
def test_the_remedy_for_object_lock_is_named_and_works(store, monkeypatch, size):
    """So it does for an upload in parts."""

    def upload():
        with (location(store.url) / "locked").create() as write:
            write(bytes(size))

    store.faults = {"PUT": "lock"}
    with pytest.raises(BucketError, match=r"400 InvalidRequest\. It wants a checksum") as refusal:
        upload()
    assert not has_keys(str(refusal.value))
    monkeypatch.setenv(*re.search(r"set (\w+)=(\w+)", str(refusal.value)).groups())
    upload()
    assert len(store.get("locked")) == size
    monkeypatch.setenv("AWS_CHECKSUM_ALGORITHM", "md4")
    with pytest.raises(BucketError, match="AWS_CHECKSUM_ALGORITHM is invalid"):
        upload()


@pytest.mark.long
@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("shop//dump.sql", "'shop//'"),
        ('shop/a"\tb', r"""'shop/a"\tb'"""),
        (f"shop/{SECRET}\t", r"'shop/...\t'"),
    ],
)
def test_a_key_that_spoils_the_listing_is_named(store, key, shown):
    """Its control characters are escaped."""
    store.put_odd(key)
    with pytest.raises(BucketError, match=re.escape(f"a key starts with {shown}. Rename")):
        location(store.url).iterdir()
