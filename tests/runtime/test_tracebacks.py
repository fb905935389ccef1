"""A failure's fields and traceback on a real node: who sees them, and where."""

import os
import subprocess
import sys
import time

import httpx
import pytest

from raftoral import (
    BlockingNode,
    Client,
    Compute,
    Registry,
    WorkflowFailed,
    activity,
    current_attempt,
    durable,
)
from raftoral.security.keys import create_ring
from tests.storage.searching import contents

CAUSE = "<b>vault-4111</b>"

PAY = """
error Declined { bank_code: string }
# raftoral: allow RWF0708 because a subclass has the field
activity card.charge() -> string raises Declined timeout 60s idempotent
workflow pay version 1 () -> string {
  try {
    compute paid = card.charge() retry 2 backoff 1ms..1ms on Declined
    return paid
  } catch Declined as e {
    return "{e.bank_code} after {e.attempts}"
  }
}
"""


class Declined(Exception):
    """Its field is declared by the program alone."""


class Stolen(Declined):
    """What is raised."""

    retry_after: float = 1.5
    bank_code = "43"


def open_vault():
    """Fail below the activity."""
    raise PermissionError(CAUSE)


@activity("card.charge", process=True, raises=Declined)
def charge() -> str:
    """Fail in another process, because of something else."""
    try:
        open_vault()
    except OSError as error:
        raise Stolen from error


@durable
def job(attempts: int):
    """Fail, or wait for the next attempt."""
    yield from Compute("charge", charge).retry(attempts, first="1h", longest="1h", only=Declined)


@activity(process=True, retry=True)
def connect() -> int:
    """Be refused in the first attempt."""
    if current_attempt().attempt == 1:
        raise ConnectionRefusedError
    return current_attempt().attempt


@pytest.mark.long
def test_the_frames_of_an_activity_process_are_no_library_that_resends():
    """Its module runs as `__main__`. The refusal would otherwise hold the step in doubt."""
    registry = Registry(activities=[connect])
    with BlockingNode(registry, data=":memory:", listen="127.0.0.1:0", groups=1) as node:
        node.deploy(
            "activity connect() -> int\nworkflow w version 1 () -> int { compute n = connect() return n }"
        )
        assert node.run("w", timeout=60) == 2


@pytest.mark.release
def test_fields_and_traceback_reach_those_who_may_see_values(tmp_path):
    """From a worker process, through an encrypted log, to callers, `show` and the console."""
    create_ring(tmp_path / "keys")
    with BlockingNode(
        Registry(workflows=[job], activities=[charge]),
        data=tmp_path / "data",
        listen="127.0.0.1:0",
        http="127.0.0.1:0",
        groups=1,
        encryption=tmp_path / "keys",
    ) as node:
        node.start(job, 2, id="retrying")
        node.deploy(PAY)
        assert node.run("pay", timeout=60) == "43 after 2"
        url, admin, reader = node.node.url, *map(node.create_token, ["read,values", "read"])
        with pytest.raises(WorkflowFailed) as failed:
            node.run(job, 1, id="failed", timeout=60)
        text = failed.value.traceback
        assert (failed.value.details, failed.value.attempts) == ({"retry_after": 1.5}, 1)
        assert text.index("in open_vault") < text.index(CAUSE) < text.index(".Stolen")
        while not any(each.error for each in node.show("retrying").attempts):
            time.sleep(0.01)
        assert node.show("retrying").attempts[0].traceback == text
        with Client(url, token=admin) as client:
            error = client.show("failed").error
            assert (error.traceback, error.attempts) == (text, 1)
        show = [sys.executable, "-m", "raftoral", "show", "failed", "--node", url]
        assert "in open_vault" in subprocess.check_output(
            show, text=True, env={**os.environ, "RAFTORAL_TOKEN": admin}
        )
        for token in (admin, reader):
            headers = {"Authorization": f"Bearer {token}"}
            with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=90) as http:
                for path in ("/v1/runs/{}", "/v1/runs/{}/history", "/runs/{}"):
                    for run in ("failed", "retrying"):
                        page = http.get(path.format(run)).raise_for_status().text
                        assert ("vault-4111" in page) == (token == admin), path
                        assert "/v1" in path or CAUSE not in page
    stored = contents(tmp_path)
    assert b"Stolen" in stored
    assert b"open_vault" not in stored
