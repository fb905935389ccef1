"""Ten steps on Restate, which syncs its log by default; of three nodes, two store each record.

``RESTATE_SERVER`` names its program. The service runs on hypercorn once for each of `load.WORKERS`, and the
client is aiohttp, which calls all nodes in turn.
"""

import asyncio
import gc
import itertools
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import aiohttp
import load
import restate
import shapes

gc.set_threshold(load.GC_THRESHOLD)  # The workers import this module too.

ten = restate.Workflow("ten" + os.environ.get("WORKERS", ""))


async def step(run: str, number: int, total: int) -> dict:
    """Return a small record."""
    return load.output(run, number, total)


async def json_step(number: int, last: dict | None) -> dict:
    """Pass on the list as JSON."""
    return shapes.edit_json(last or shapes.JSON["list_json"], number)


async def order_step(number: int, last: shapes.Order | None) -> shapes.Order:
    """Pass on the list as models."""
    return shapes.edit_model(last or shapes.ORDER, number)


async def text_step(number: int, last: dict | None) -> dict:
    """Pass on the text."""
    return shapes.edit_text(last, number)


@ten.main()
async def run(context: restate.WorkflowContext, shape: str) -> int:
    """Run the steps for a shape."""
    return await (tiny(context) if shape == "tiny" else large(context, shape))


async def tiny(context: restate.WorkflowContext) -> int:
    """Run tiny steps one after the other."""
    last = {"total": 0}
    for number in range(load.STEPS):
        last = await context.run_typed(
            f"s{number}", step, run=context.key(), number=number, total=last["total"]
        )
    return last["total"]


async def large(context: restate.WorkflowContext, shape: str) -> int:
    """Give each step what the previous one returned. The SDK serializes it by the step's annotation."""
    edit, last = {"list_json": json_step, "list_model": order_step, "text": text_step}[shape], None
    for number in range(load.STEPS):
        last = await context.run_typed(f"s{number}", edit, number=number, last=last)
    return last.total if edit is order_step else last["total"]


app = restate.app([ten])

CONFIG = """
node-name = "node-{number}"
base-dir = "data-{number}"
auto-provision = {is_first}
default-replication = {replication}
disable-telemetry = true
log-filter = "error"
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-address = "{fabric}"
advertised-address = "http://{fabric}"
metadata-client.addresses = {peers}
ingress.bind-address = "{ingress}"
admin.bind-address = "{admin}"
# The nodes share their cores. With the default of 1 s, large values can make a busy node look dead.
gossip-failure-threshold = 100
gossip-loneliness-threshold = 300
gossip-time-skew-threshold = "10s"
networking.http2-keep-alive-timeout = "10s"
"""

HYPERCORN = """
h2_max_concurrent_streams = 2147483647
keep_alive_max_requests = 2147483647
keep_alive_timeout = 2147483647
"""
"""The settings for production from https://docs.restate.dev/develop/python/serving, except for the workers."""

STABLE_S = 5
"""How long no partition may have moved before the load starts."""


def start(size: int) -> tuple[str, list[str], str, list[str], list[str]]:
    """Start everything; return the version, and the addresses of services, admin, ingresses and nodes."""
    free = load.addresses(len(load.WORKERS) + 3 * size)
    services = [free.pop() for _ in load.WORKERS]
    fabrics, ingresses, admins = free[0::3], free[1::3], free[2::3]
    server = os.environ.pop("RESTATE_SERVER")
    for number in range(size):
        config = Path(f"node-{number}.toml")
        config.write_text(
            CONFIG.format(
                number=number,
                is_first=str(number == 0).lower(),
                replication=min(size, 2),
                fabric=fabrics[number],
                peers=[f"http://{each}" for each in fabrics],
                ingress=ingresses[number],
                admin=admins[number],
            )
        )
        subprocess.Popen([server, "--no-logo", "--config-file", config], stdout=sys.stderr)
    Path("hypercorn.toml").write_text(HYPERCORN)
    for workers, service in zip(map(str, load.WORKERS), services, strict=True):
        command = [sys.executable, "-m", "hypercorn", "-c", "hypercorn.toml", "-b", service]
        command += ["--workers", workers, f"{__file__}:app"]
        subprocess.Popen(command, stdout=sys.stderr, env=os.environ | {"WORKERS": workers})
    version = subprocess.check_output([server, "--version"], text=True).split()[1]
    return version, services, admins[0], ingresses, fabrics


async def partitions(http: aiohttp.ClientSession, node: str) -> tuple[int, ...]:
    """Return how many partitions a node knows, runs and leads; zeros while it starts."""
    try:
        async with http.get(f"http://{node}/metrics") as response:
            text = await response.text()
    except aiohttp.ClientError:
        text = ""
    names = ("partitions", "active_partitions", "active_partition_leaders")
    found = (re.search(rf"^restate_num_{name}\b\S* (\d+)", text, re.MULTILINE) for name in names)
    return tuple(int(each[1]) if each else 0 for each in found)


async def balanced(http: aiohttp.ClientSession, nodes: list[str]) -> None:
    """Return once each partition has its replicas and a leader, each node leads some, and none moves.

    A new cluster serves as soon as two nodes are up, and then moves partitions to the third.
    """
    seen, since = None, time.monotonic()
    while time.monotonic() - since < STABLE_S:
        await asyncio.sleep(0.5)
        now = [await partitions(http, node) for node in nodes]
        known, running, led = zip(*now, strict=True)
        is_complete = sum(led) == max(known) and sum(running) == min(len(nodes), 2) * max(known)
        if now != seen:
            print(f"partitions known, running and led: {now}", file=sys.stderr, flush=True)
        if now != seen or not (is_complete and all(led)):
            seen, since = now, time.monotonic()


async def main(
    version: str, services: list[str], admin: str, ingresses: list[str], nodes: list[str]
) -> None:
    """Measure; the caller ends the processes."""
    ingress = itertools.cycle(ingresses)
    unlimited = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=unlimited) as http:

        async def post(url: str, body: object) -> object:
            async with http.post(url, json=body) as response:
                # When a partition moves, the ingress may deliver a start twice.
                if response.status == 409 and url.endswith("/run"):
                    name, key = url.split("/")[-3:-1]
                    attach = f"http://{next(ingress)}/restate/workflow/{name}/{key}/attach"
                    async with http.get(attach, raise_for_status=True) as attached:
                        return await attached.json()
                if not response.ok:
                    raise ConnectionError(f"{url}: {await response.text()}")
                return await response.json()

        async def call(key: str, shape: str) -> object:
            return await post(f"http://{next(ingress)}/{workflow}/{key}/run", shape)

        async def select(workers: str, _seconds: float) -> float:
            nonlocal workflow
            workflow = f"ten{workers}"
            return int(workers)

        await balanced(http, nodes)
        for workers, service in zip(load.WORKERS, services, strict=True):
            workflow = f"ten{workers}"
            for left in reversed(range(150)):
                try:
                    await post(f"http://{admin}/deployments", {"uri": f"http://{service}"})
                    await call(f"first-{os.urandom(4).hex()}", "tiny")
                    break
                except aiohttp.ClientError, ConnectionError:
                    if not left:
                        raise
                await asyncio.sleep(0.2)
        await load.serve(load.Load(call), version, workers=select)


if __name__ == "__main__":
    asyncio.run(main(*start(int(sys.argv[1]))))
