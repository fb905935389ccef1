"""What the lint says of logging libraries, and of own code that it takes for a library."""

import pytest

from raftoral.lint.check import check_paths

HEAD = """
import structlog, time
from loguru import logger
from logs import shared
from raftoral import Sleep, durable
log = structlog.get_logger(__name__)
bound = log.bind(part="ferry")
@durable
def crossing():
    yield from Sleep("1s")
    """


def diagnostics(folder, text):
    """Lint a file beside a module with a logger."""
    (folder / "logs.py").write_text("import loguru\nshared = loguru.logger.bind(a=1)")
    (folder / "ferry.py").write_text(text)
    return [each for report in check_paths([folder]).reports for each in report.diagnostics]


@pytest.mark.parametrize(
    ("line", "codes"),
    [
        ('log.info("a"); bound.error("b"); shared.success("c"); logger.debug("d")', []),
        ('structlog.get_logger().bind(a=1).warning("a")', []),
        ('own = logger.bind(a=1); own = own.bind(b=2); own.info("a")', []),
        ('log.info("a")  # raftoral: allow RPY16 because it logs', ["RPY24"]),
        ('logger.info("a")  # raftoral: allow RPY14 because it logs', ["RPY24"]),
        ('log.info("a", at=time.time())', ["RPY10"]),
        ('logger.add("file.log")', ["RPY14"]),
        ('logger.bind(a=1).bind(b=2).add("file.log")', ["RPY14"]),
        ("own = logger.bind(a=1); own.remove()", ["RPY14"]),
        ("structlog.configure()", ["RPY14"]),
        ("return log.is_enabled_for(10)", ["RPY16"]),
    ],
)
def test_only_logging_is_accepted(tmp_path, line, codes):
    """So an allow comment on such a line is unused."""
    assert [each.code for each in diagnostics(tmp_path, HEAD + line)] == codes


@pytest.mark.parametrize("root", [".", "src"])
def test_a_stray_init_is_named(tmp_path, root):
    """It is not blamed for a real library."""
    (tmp_path / root).mkdir(exist_ok=True)
    (tmp_path / "pyproject.toml").touch()
    (stray := tmp_path / root / "__init__.py").touch()
    own, library = diagnostics(tmp_path / root, HEAD + "shared.a(); structlog.b()")
    assert f"delete {stray}" in own.help[0]
    assert "__init__" not in library.help[0]
