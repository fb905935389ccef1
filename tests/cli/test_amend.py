"""A version with a bug gets mended code, and the runs that the bug had parked go on."""

import pytest

from raftoral.cli import main
from raftoral.client.clients import Client
from tests.cli.processes import free_address, started

pytestmark = [pytest.mark.release, pytest.mark.processes]

APP = """
from raftoral import Compute, Flow, Registry, activity, durable

PRICES = {"lamp": 30}

@activity("pay")
def pay(order: str) -> str:
    return f"paid {order}"

@durable
def order(order: str, item: str) -> Flow[str]:
    receipt = yield from Compute("pay", pay, order)
    return f"{receipt}: {PRICES[item]}"

registry = Registry.of(order)
"""
SOURCE = """
activity pay(order: string) -> string timeout 5s

workflow split version 1 (order: string, people: int) -> string {
  compute receipt = pay(order)
  return "{receipt}: {30 % people}"
}
"""


def start_arguments(folder):
    """Write the application, and return the command that starts a node with it, and that node's URL."""
    (folder / "app.py").write_text(APP)
    http = free_address()
    app = ("--app", f"{folder / 'app.py'}:registry", "--data", str(folder / "d"))
    return ("start", *app, "--http", http, "--listen", free_address()), f"http://{http}"


def test_a_parked_run_goes_on_with_amended_code(tmp_path, capsys):
    """It needs no restart."""
    file, (args, url) = tmp_path / "split.rwf", start_arguments(tmp_path)
    with started(*args), Client(url) as client:
        client.deploy(SOURCE)
        client.start_run("split", {"order": "o-1", "people": 0}, id="r")
        assert client.wait("r", 10, or_parked=True).status == "parked"
        assert main(["show", "r", "--node", url]) == 0
        assert "next      `raftoral amend FILE` corrects its code" in capsys.readouterr().out
        file.write_text(SOURCE.replace("30 % people", "30 % (people + 7)"))
        assert main(["amend", str(file), "--node", url]) == 0
        assert "1 live run continues with the new code" in capsys.readouterr().out
        assert client.wait("r", 10).result == "paid o-1: 2"


def test_a_python_function_is_edited_instead(tmp_path, capsys):
    """Its parked run goes on after a restart."""
    file, (args, url) = tmp_path / "app.py", start_arguments(tmp_path)
    with started(*args), Client(url) as client:
        client.start_run("order", {"order": "o-1", "item": "desk"}, id="r")
        parked = client.wait("r", 10, or_parked=True)
        assert parked.reason == f"KeyError: 'desk' at {file}:13"
        assert main(["show", "r", "--node", url]) == 0
        assert "raftoral amend" not in capsys.readouterr().out
        file.write_text(APP.replace("PRICES[item]", "PRICES.get(item, 99)"))
        assert main(["amend", f"{file}:registry", "--node", url]) == 2
        assert "edit the function, and restart the nodes" in capsys.readouterr().err
    with started(*args), Client(url) as client:
        assert client.wait("r", 10).result == "paid o-1: 99"
