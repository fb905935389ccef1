"""A project whose tasks run on Raftoral. ``SITE`` is its folder, and ``DATABASE`` its entry in ``DATABASES``."""

import json
import os
from pathlib import Path

import pymysql

pymysql.install_as_MySQLdb()

SITE = Path(os.environ["SITE"])
SECRET_KEY = "first"
USE_TZ = True
INSTALLED_APPS = ["raftoral.django", "tests.frameworks.tasks.shop"]
DATABASES = {
    "default": json.loads(os.environ["DATABASE"]),
    "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": SITE / "other"},
}
RAFTORAL = {
    "data": SITE / "data",
    "listen": "127.0.0.1:0",
    "http": None,
    "groups": 1,
    "stop_grace": 0,
    "purge_after": "7d",
}
BACKEND = "raftoral.django.tasks.Backend"
TASKS = {
    "default": {
        "BACKEND": BACKEND,
        "QUEUES": ["default", "mail/out"],
        "OPTIONS": {"CONCURRENCY": 1},
    },
    "repeating": {"BACKEND": BACKEND, "OPTIONS": {"REPEAT_INTERRUPTED": True}},
    "isolated": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"PROCESS": True}},
}
