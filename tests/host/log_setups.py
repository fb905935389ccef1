"""The helpers of `test_logging.py` that other tests use too."""

APP_FORMAT = "format='APP %(message)s'"

CONSOLE = "console = logging.StreamHandler(); console.setFormatter(logging.Formatter('APP %(message)s')); "

LOGURU = """
from loguru import logger
logger.remove(); logger.add(sys.stderr, format="APP {message}")
class Intercept(logging.Handler):
    def emit(self, record):
        logger.log(record.levelname, record.getMessage())
logging.basicConfig(handlers=[Intercept()], level=0, force=True)
"""

RICH = """
from rich.logging import RichHandler
handler = RichHandler(show_time=False, show_level=False, show_path=False)
logging.basicConfig(handlers=[handler], format="APP %(message)s")
"""

QUEUE = """
handler = logging.handlers.QueueHandler(queue.Queue())
handler.listener = listener = logging.handlers.QueueListener(handler.queue, console)
listener.start(); logging.getLogger().addHandler(handler)
"""

# Who writes each of the records: we (with the time), the application's handler, logging's default one, or nobody.
CASES = {
    "nothing": ("", "ww-ww"),
    "a file": ("logging.basicConfig(filename='app.log', level='INFO')", "-----"),
    "a console": (f"logging.basicConfig({APP_FORMAT}, level='INFO')", "aaaaa"),
    "stdout": (f"logging.basicConfig({APP_FORMAT}, stream=sys.stdout)", "aa-aa"),
    "a console at ERROR": (CONSOLE + "console.setLevel('ERROR'); logging.root.addHandler(console)", "-a--a"),
    "a filter": (CONSOLE + "console.addFilter(logging.Filter('shop')); logging.root.addHandler(console)", "---aa"),
    "a warning at import": ("logging.warning('imported')", "dd-dd"),
    "its own logger": (CONSOLE + "shop.addHandler(console); shop.propagate = False", "ww-aa"),
    "our level": ("logging.getLogger('raftoral').setLevel('ERROR')", "-w-ww"),
    "no propagation": ("audit.propagate = False; audit.addHandler(logging.FileHandler('a.log'))", "---ww"),
    "dictConfig": ("logging.config.dictConfig({'version': 1, 'root': {'level': 20}}); shop.disabled = False", "wwwww"),
    "loguru": (LOGURU, "aaaaa"),
    "Rich": (RICH, "aa-aa"),
    "a queue": (CONSOLE + QUEUE, "aa-aa"),
}  # fmt: skip
