"""The wheel under Pyodide in Chromium, against nodes at another origin: `make playground-check`."""

import ast
import subprocess
import sys
from contextlib import ExitStack
from decimal import Decimal
from pathlib import Path

import pytest

from raftoral import BlockingNode, ReceiveSignal, Registry, durable
from tests.harness.bench import app
from tests.harness.bench.processes import free_port
from tests.playground.chromium import BUILD, browsing

WORK = BUILD / "playground-work"
PROGRAM = Path(__file__).with_name("in_pyodide.py").read_text()
CHECKS = [
    each.name for each in ast.parse(PROGRAM).body if getattr(each, "name", "").startswith("check_")
]
# The dependencies come first, as there is no index. micropip then verifies that the wheel needs no others.
INSTALL = """async ([micropip, wheel, others]) => {
  globalThis.python = await (await import("/node_modules/pyodide/pyodide.mjs")).loadPyodide();
  await python.loadPackage(micropip);
  const { install } = python.pyimport("micropip");
  await install.callKwargs(python.toPy(others), { deps: false });
  await install.callKwargs(wheel, { index_urls: `${location.origin}/no-index` });
}"""


@durable
def approval(amount: Decimal, blob: bytes, big: int):
    """Return values that JSON would change."""
    return [amount * 2, blob, big + 1, (yield from ReceiveSignal("approve", str))]


@pytest.fixture(scope="module")
def run_python():
    """A function that runs code in the page, where the wheel is installed."""
    pip = [
        sys.executable,
        "-m",
        "pip",
        "download",
        "--quiet",
        "--no-deps",
        "--python-version",
        "3.14",
    ]
    subprocess.run([*pip, "--dest", WORK / "tools", "micropip==0.11.*"], check=True)
    with browsing(WORK) as (browser, origin), ExitStack() as stack:

        def start(*origins):
            address = f"127.0.0.1:{free_port()}"
            registry = Registry(workflows=[approval, app.ten], activities=[app.step])
            node = BlockingNode(
                registry,
                data=":memory:",
                listen="127.0.0.1:0",
                http=address,
                groups=1,
                origins=origins,
            )
            return stack.enter_context(node), f"http://{address}"

        def urls(pattern):
            return [f"{origin}/{path.relative_to(WORK)}" for path in WORK.glob(pattern)]

        def run(code):
            return page.evaluate("code => python.runPythonAsync(code)", code)

        page = browser.new_page()
        page.goto(origin)
        (wheel,) = urls("wheels/raftoral-*")
        others = [each for each in urls("wheels/*") if each != wheel]
        page.evaluate(INSTALL, [urls("tools/micropip-*")[-1], wheel, others])
        (node, url), (_, closed) = start(origin), start()
        names = {"url": url, "closed": closed, "token": node.create_token("all")}
        names["dead"] = f"http://127.0.0.1:{free_port()}"
        run(f"{PROGRAM}\nfrom types import SimpleNamespace\nsite = SimpleNamespace(**{names})")
        yield run


@pytest.mark.parametrize("name", CHECKS)
def test_the_client(run_python, name):
    """Each check of `in_pyodide.py` passes."""
    assert run_python(f"await {name}(site)\n'passed'") == "passed"
