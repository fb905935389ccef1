"""Labels by every path to a real, encrypted node."""

import json

import grpc
import httpx
import pytest
import sqlalchemy as sa

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    ReceiveSignal,
    Registry,
    activity,
    current_attempt,
    durable,
)
from raftoral.api import proto
from raftoral.cli import main
from raftoral.security.keys import create_ring
from raftoral.sqlalchemy import Transactions
from tests.waiting import until

LABELS = {"tenant": "a/b=c %41 é😀"}
ANYWHERE = dict.fromkeys(("listen", "http", "grpc"), "127.0.0.1:0")


@activity("read", process=True)
def read() -> dict:
    """Return the labels that an activity process sees."""
    return current_attempt().labels


@durable
def labelled():
    """Return its labels after a signal."""
    yield from ReceiveSignal("go")
    return (yield from Compute("read", read))


@pytest.mark.release
@pytest.mark.processes
def test_every_path_gives_labels_that_a_reader_finds(tmp_path, monkeypatch, capsys):
    """The scope `read` is enough to see them, and to filter by them."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db", poolclass=sa.NullPool)
    sql = Transactions(engine, outbox=True)
    sql.create_table()
    with engine.begin() as connection:
        sql.start(connection, labelled, id="outbox", labels=LABELS)
    create_ring(tmp_path / "keys")
    registry = Registry(workflows=[labelled], activities=[read], databases=[sql])
    with BlockingNode(
        registry, data=tmp_path / "data", encryption=tmp_path / "keys", groups=1, **ANYWHERE
    ) as node:
        monkeypatch.setenv("RAFTORAL_TOKEN", token := node.create_token("all"))
        headers = {"authorization": f"Bearer {token}"}
        body = {"name": "labelled", "id": "http", "labels": LABELS}
        httpx.post(
            f"{node.url}/v1/runs", json=body, headers=headers, trust_env=False
        ).raise_for_status()
        request = proto.message_classes("Start")[0](
            name="labelled", id="grpc", labels_json=json.dumps(LABELS)
        )
        with grpc.insecure_channel(
            node.node.grpc_address, [("grpc.enable_http_proxy", 0)]
        ) as channel:
            call = channel.unary_unary(f"/{proto.PACKAGE}.Raftoral/Start")
            call(request.SerializeToString(), metadata=[*headers.items()], timeout=60)
        label = f"tenant={LABELS['tenant']}"
        for command in (
            "run labelled",
            "signal s go --start labelled",
            "schedules put n labelled --when @yearly",
        ):
            assert main([*command.split(), "--label", label, "--node", node.url]) == 0
        node.trigger_schedule("n")
        assert node.wait("s", 60).result == LABELS
        for command in ("show s", "schedules show n"):
            main([*command.split(), "--node", node.url])
            assert label in capsys.readouterr().out
        with Client(node.url, token=node.create_token("read")) as reader:
            until(lambda: len(reader.list(where=f'labels.tenant == "{LABELS["tenant"]}"')) == 6)
            assert reader.show("outbox").labels == reader.schedule("n").spec.labels == LABELS


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--start w --label tenant", "must be NAME=VALUE"),
        ("--start w --label a=1 --label a=2", "has two values"),
        ("--label a=1", "need --start"),
    ],
)
def test_the_command_line_refuses_a_mistaken_label(options, message, capsys):
    """It does not contact a node."""
    assert main(["signal", "r", "go", *options.split()]) == 2
    assert message in capsys.readouterr().err
