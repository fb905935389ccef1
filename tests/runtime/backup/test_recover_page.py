"""Every row of docs/operate/recover.md, with the page's own commands, on real processes with production settings.

The nodes use TLS, HTTPS, tokens and encryption. Each data folder holds ``lost+found``, and is a mount point where this
user may create a mount namespace. Payments are ``at_most_once`` steps, and a ledger outside the cluster counts them.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path

import pytest

from raftoral import Client, RaftoralError
from raftoral.cli import main
from raftoral.security.tls import TlsFiles
from tests.docs.check import ROOT, Block
from tests.harness.bench.processes import free_port
from tests.waiting import until

pytestmark = pytest.mark.processes

PAGE = (ROOT / "docs/operate/recover.md").read_text()
START = "raftoral start"
AS_MOUNT_POINT = ("unshare", "-rm", "sh", "-c", 'mount --bind data data && exec "$@"', "sh")
APP = """
import os
from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable

@activity("bank.charge")
async def charge(order: str) -> str:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(order + "\\n")
    return order

@durable
def pay(order: str) -> Flow[str]:
    yield from ReceiveSignal("go")
    return (yield from Compute("charge", charge, order).at_most_once())

registry = Registry(workflows=[pay], activities=[charge])
"""


# ------------------------------------------------------------------ the page
def rows_of(heading):
    """Return the second cell of each row of a table, by its first."""
    table = PAGE.partition(f"| {heading} | what to do |\n| --- | --- |\n")[2].partition("\n\n")[0]
    return dict(re.findall(r"(?m)^\| (.+?) \| (.+) \|$", table))


def commands_of(text):
    """Return the commands of a row: its code spans, and then the blocks of the sections that it links to."""
    commands = re.findall(r"`([^`]+)`", text)
    for anchor in re.findall(r"\]\(#([\w-]+)\)", text):
        commands += section_commands(anchor)
    return commands


def section_commands(anchor):
    """Return the commands in the blocks of a section."""
    sections = {
        each.partition("\n")[0].lower().replace(" ", "-"): each for each in PAGE.split("\n## ")
    }
    blocks = re.findall(r"(?s)```console\n(.*?)```", sections[anchor])
    return [
        lines[0].removesuffix(" &")
        for each in blocks
        for lines in Block("", "console", "", each).commands()
    ]


# ------------------------------------------------------------------ the machines
@cache
def can_mount():
    """Return whether this user may mount a folder in a private namespace."""
    probe = ["sh", "-c", "unshare -rm mount --bind . ."]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


class Machine:
    """A folder with a node's data and log. The node's settings are in the environment."""

    def __init__(self, site, name):
        self.site, self.name, self.home = site, name, site.folder / name
        self.data, self.log = self.home / "data", self.home / "log"
        self.listen, self.http = (f"127.0.0.1:{free_port()}" for _ in range(2))
        self.process = None
        (self.data / "lost+found").mkdir(parents=True)
        self._inode = self.data.stat().st_ino
        assert main(["certs", "issue", name, "--host", "127.0.0.1"]) == 0

    def _spawn(self, command, output, **settings):
        folder = self.site.folder
        settings = {
            "app": f"{folder}/app.py:registry",
            "data": "data",
            "tls": folder / "certs" / self.name,
            "https": "true",
            "encryption": folder / "keys.json",
            "listen": self.listen,
            "http": self.http,
            "join": ",".join(each.listen for each in self.site.machines),
            "expect": 3,
            "groups": 2,
            "node": f"https://{self.http}",
            "token": self.site.token,
            "client_tls": folder / "trust",
        } | settings
        env = {k: v for k, v in os.environ.items() if not k.startswith("RAFTORAL_")}
        env |= {f"RAFTORAL_{k.upper()}": str(v) for k, v in settings.items() if v}
        env["PATH"] = f"{Path(sys.executable).parent}:{env['PATH']}"
        env["LEDGER"] = str(self.site.ledger)
        words = [*(AS_MOUNT_POINT if can_mount() else ()), "bash", "-c", command]
        process = subprocess.Popen(words, cwd=self.home, env=env, stdout=output, stderr=output)
        self.site.stack.callback(lambda: (process.kill(), process.communicate()))
        return process

    def start(self, command=START, **settings):
        """Start the node, with some settings changed."""
        with self.log.open("w") as log:
            self.process = self._spawn(f"exec {command}", log, **settings)

    def run(self, *commands):
        """Run commands, of which a start continues in the background. Return the output of the others."""
        printed = ""
        for command in commands:
            if command.startswith(START):
                self.start(command)
                continue
            process = self._spawn(command, subprocess.PIPE)
            out, err = (each.decode() for each in process.communicate(timeout=90))
            assert process.returncode == 0, f"$ {command}\n{out}{err}"
            printed += out
        assert self.data.stat().st_ino == self._inode
        return printed

    def wait_until_serving(self):
        """Wait for the startup line; fail if the node exits."""

        def is_serving():
            assert self.process.poll() is None, self.log.read_text()
            return "serves peers" in self.log.read_text()

        until(is_serving)

    def last_words(self):
        """Wait until the node stops with an error, and return that."""
        assert self.process.wait(60) != 0
        # asyncio may then report a connection that it has accepted just before its server was closed.
        return self.log.read_text().partition("\nException ignored")[0].splitlines()[-1]

    def kill(self):
        """End the process with SIGKILL."""
        self.process.kill()
        self.process.wait()

    def lose_disk(self):
        """Kill the node, and leave its folder like a new file system."""
        self.kill()
        for each in self.data.iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        (self.data / "lost+found").mkdir()

    def snapshot(self, target):
        """Copy the folder of the running node, as it is at one moment."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED)
        shutil.copytree(self.data, target, ignore=shutil.ignore_patterns("*.sock"))
        self.process.send_signal(signal.SIGCONT)
        return target

    def put_back(self, snapshot):
        """Replace the folder with a snapshot."""
        self.lose_disk()
        shutil.copytree(snapshot, self.data, dirs_exist_ok=True)


class Site:
    """Three machines, their clients, and the ledger."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.ledger = folder, stack, folder / "ledger"
        self.token, self.orders = "", []
        self.ledger.touch()
        (folder / "app.py").write_text(APP)
        assert main(["keys", "create", "keys.json"]) == main(["certs", "init"]) == 0
        self.machines = [Machine(self, f"n{number}") for number in (1, 2, 3)]
        (folder / "trust").mkdir()
        shutil.copy(TlsFiles.of_folder(folder / "certs/n1").ca, folder / "trust")
        for each in self.machines:
            each.start()
        self.machines[0].wait_until_serving()
        self.token = self.machines[0].run(section_commands("after-a-recovery")[0]).strip()
        self.wait_until_whole()

    def client(self, machine=None):
        """Return a client of one machine, or of all."""
        urls = [f"https://{each.http}" for each in ([machine] if machine else self.machines)]
        return Client(urls, token=self.token, tls=self.folder / "trust", patience=60)

    def wait_until_whole(self):
        """Wait until all machines are one cluster of just them, which survives a failure."""

        def is_whole(client):
            with suppress(RaftoralError):
                view = client.status()
                ids = {each.id for each in view.nodes}
                return (
                    sorted(each.name for each in view.nodes) == names
                    and all({*each.members} == ids for each in view.groups)
                    and view.survives == 1
                )

        names = sorted(each.name for each in self.machines)
        for machine in self.machines:
            machine.wait_until_serving()
            with self.client(machine) as client:
                until(lambda: is_whole(client))

    def order(self, count=2):
        """Start runs that wait for their signal, and return their ids."""
        orders = [f"order-{len(self.orders) + number}" for number in range(count)]
        self.orders += orders
        with self.client() as client:
            for order in orders:
                client.start("pay", order, id=order)
        return orders

    def pay(self, orders):
        """Let runs take their ``at_most_once`` step."""
        with self.client() as client:
            for order in orders:
                client.signal(order, "go", id="go")
                assert client.wait(order, 60).result == order

    def charges(self):
        """Return how often each order was charged."""
        return Counter(self.ledger.read_text().split())

    def finish_recovery(self, first, paid, unpaid):
        """Follow the last section. The cluster has lost the payments of ``paid``."""
        first.wait_until_serving()
        create_token, reopen, list_parked = section_commands("after-a-recovery")
        with self.client(first) as client, pytest.raises(RaftoralError, match="token"):
            client.nodes()
        self.token = first.run(create_token).strip()
        for each in self.machines:
            if each is not first:
                each.lose_disk()
                each.start()
        self.wait_until_whole()
        first.run(reopen)
        with self.client() as client:
            for order in paid + unpaid:
                client.signal(order, "go", id="go")
                until(lambda order=order: client.show(order).blocked)
        until(lambda: {*first.run(list_parked).split()} >= {*paid, *unpaid})
        steps = rows_of("the step")
        for order in paid + unpaid:
            *_, command = commands_of(
                steps["was done" if self.charges()[order] else "was not done"]
            )
            first.run(command.replace("RUN", order))

    def check(self):
        """Repeat every start at every node, and check that each order is charged once."""
        self.wait_until_whole()
        for machine in self.machines:
            with self.client(machine) as client:
                for order in self.orders:
                    assert client.show(order).id == order
                    client.start("pay", order, id=order)
                    if client.show(order).status == "running":
                        with suppress(RaftoralError):  # A resumed run may have just ended.
                            client.signal(order, "go", id="go")
                    assert client.wait(order, 60).status in ("completed", "terminated")
        assert self.charges() == Counter(self.orders)


# ------------------------------------------------------------------ the rows
def lose_a_process(site, commands):
    """A payment is made while it is down."""
    waiting = site.order()
    site.machines[0].kill()
    site.pay(waiting[:1])
    site.machines[0].run(*commands)


def lose_all_processes(site, commands):
    """They start in reverse order."""
    site.pay(site.order()[:1])
    for each in site.machines:
        each.kill()
    for each in reversed(site.machines):
        each.run(*commands)


def lose_one_disk(site, commands):
    """It is that of the node that created the cluster, which is first started without --join by mistake."""
    site.pay(site.order()[:1])
    with site.client() as client:
        name = min(client.nodes(), key=lambda each: each.id).name
    (founder,) = (each for each in site.machines if each.name == name)
    founder.lose_disk()
    founder.start(join="", expect="")
    assert re.search("would create a second cluster.* --join", founder.last_words())
    founder.run(*commands)


def lose_one_folder(site, commands):
    """The node's own advice is that of the page."""
    site.pay(site.order()[:1])
    damaged = site.machines[1]
    damaged.kill()
    (damaged.data / "synced").write_bytes(b"damaged")
    damaged.start()
    assert re.search("is damaged.* move the folder's contents", damaged.last_words())
    damaged.run(*commands)


def lose_one_machine(site, commands):
    """Its successor has another name and address."""
    site.pay(site.order()[:1])
    lost = site.machines.pop()
    lost.lose_disk()
    remove, start = commands
    site.machines[0].run(remove.replace("NODE", lost.name))
    site.machines.append(Machine(site, "n4"))
    site.machines[-1].run(start)


def lose_most_disks(site, commands):
    """The survivor was down during the last payment."""
    paid, unpaid = site.order()
    *lost, survivor = site.machines
    with site.client(survivor) as client:
        until(lambda: {paid, unpaid} <= {each.id for each in client.list()})
    survivor.kill()
    site.pay([paid])
    for each in lost:
        each.lose_disk()
    assert "IS LOST" in survivor.run(*commands)
    assert (survivor.data / "before-recovery/db").is_dir()
    site.finish_recovery(survivor, [paid], [unpaid])


def lose_all_disks_with_snapshots(site, commands):
    """The snapshots are of different times, and the one that is put in place is the oldest."""
    first, second, third = site.machines
    oldest = first.snapshot(site.folder / "snapshot-1")
    paid, unpaid = site.order()
    second.snapshot(first.home / "snapshot-2")
    third.snapshot(first.home / "snapshot-3")
    site.pay([paid])
    for each in site.machines:
        each.lose_disk()
    first.put_back(oldest)
    first.run(*commands)
    site.finish_recovery(first, [paid], [unpaid])


def lose_all_disks_with_a_backup(site, commands):
    """One order is paid after the backup."""
    paid, unpaid = site.order()
    first = site.machines[1]
    first.run("raftoral backup last.backup")
    site.pay([paid])
    for each in site.machines:
        each.lose_disk()
    first.run(*commands)
    site.finish_recovery(first, [paid], [unpaid])


LOSSES = {
    "a process": lose_a_process,
    "all processes": lose_all_processes,
    "one disk": lose_one_disk,
    "one folder: it is damaged, or an older copy": lose_one_folder,
    "one machine": lose_one_machine,
    "most disks, permanently": lose_most_disks,
    "all disks, but you have snapshots of them": lose_all_disks_with_snapshots,
    "all disks, but you have a backup": lose_all_disks_with_a_backup,
}


def test_every_row_and_every_command_of_the_page_is_known():
    """A new row or block needs a case here."""
    rows = rows_of("what is lost")
    assert [*rows] == [*LOSSES]
    assert [*rows_of("the step")] == ["was not done", "was done"]
    run = {each for text in rows.values() for each in commands_of(text)}
    run |= {*section_commands("after-a-recovery")}
    assert {*re.findall(r"(?m)^\$ (.*?)(?: &)?$", PAGE)} <= run


@pytest.mark.release
def test_each_row_works_as_it_is_written_and_charges_every_order_once(tmp_path, monkeypatch):
    """One cluster suffers all losses in turn."""
    monkeypatch.chdir(tmp_path)
    recover_from(LOSSES, tmp_path)


@pytest.mark.release
def test_the_row_for_most_disks_works_as_it_is_written(tmp_path, monkeypatch):
    """It includes the last section, and nodes that join with empty disks."""
    monkeypatch.chdir(tmp_path)
    recover_from(["most disks, permanently"], tmp_path)


def recover_from(losses, folder):
    """Follow these rows on one cluster, and check the ledger after each."""
    rows = rows_of("what is lost")
    with ExitStack() as stack:
        site = Site(folder, stack)
        for loss in losses:
            print(f"lost: {loss}")
            LOSSES[loss](site, commands_of(rows[loss]))
            site.check()
    for machine in site.machines:
        assert (machine.data / "lost+found").is_dir()
