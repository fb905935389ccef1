"""Clocks, chance, input, output and threads, however they are named."""

import asyncio
import datetime as dt
import logging
import os
import os as system
import random
import subprocess
import sys
import threading
import time as clock
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime
from os import environ, path
from pathlib import Path
from random import choice
from secrets import token_hex
from time import monotonic as ticks
from uuid import uuid4
from zoneinfo import ZoneInfo

import numpy as np
import requests
from raftoral import Flow, Log, durable


@durable
def clocks(name: str) -> Flow[object]:
    yield from Log(name)
    clock.sleep(1)  ### RPY10: `clock.sleep` sleeps in real time
    ticks()  ### RPY10: `ticks` reads the clock
    dt.datetime.now()  ### RPY10: `dt.datetime.now` reads the clock
    datetime.utcnow()  ### RPY10: `datetime.utcnow`
    date.today()  ### RPY10: `date.today`
    datetime.fromtimestamp(0)  ### RPY10: `datetime.fromtimestamp` uses the machine's time zone
    source = clock.time  ### RPY10: `clock.time`
    return sorted([name], key=clock.perf_counter)  ### RPY10: `clock.perf_counter`


@durable
def dice(name: str) -> Flow[object]:
    yield from Log(name)
    random.random()  ### RPY11: `random.random` is random
    generator = random.Random(5)  ### RPY11: `random.Random`
    os.urandom(8)  ### RPY11: `os.urandom`
    return choice([1, 2]), token_hex(), uuid4()  ### RPY11: `choice` ### RPY11: `token_hex` ### RPY11: `uuid4` returns a different id


@durable
def world(name: str) -> Flow[object]:
    yield from Log(name)
    print(name)  ### RPY12: `print` writes its output again on every replay
    answer = input("?")  ### RPY12: `input` waits for input
    with open(name) as file:  ### RPY12: `open` performs I/O
        file.read()
    os.environ["X"]  ### RPY12: `os.environ` depends on the process
    environ.get("X")  ### RPY12: `environ.get` depends on the process
    system.getpid()  ### RPY12: `system.getpid` depends
    path.exists(name)  ### RPY12: `path.exists` performs I/O
    path.join(name, "x")
    Path(name).read_text()  ### RPY12: `Path(name).read_text` performs I/O
    subprocess.run(["ls"])  ### RPY12: `subprocess.run`
    requests.get(name)  ### RPY12: `requests.get`
    logging.basicConfig()  ### RPY12: `logging.basicConfig` depends on the process
    sys.exit(1)  ### RPY12: `sys.exit` would exit the process


@durable
def beside(name: str) -> Flow[object]:
    yield from Log(name)
    threading.Thread(target=print).start()  ### RPY13: `threading.Thread` runs code concurrently ### RPY12: `print`
    with ThreadPoolExecutor() as pool:  ### RPY13: `ThreadPoolExecutor`
        pool.map(str, [])
    asyncio.run(None)  ### RPY13: `asyncio.run`


@durable
def outside(name: str) -> Flow[object]:
    import scipy

    yield from Log(name)
    np.sum([1])  ### RPY14: `np.sum` is outside your project
    scipy.stats.norm()  ### RPY14: `scipy.stats.norm`
    ZoneInfo("Europe/Paris")  ### RPY14: `ZoneInfo` uses time zone data
    eval("1")  ### RPY14: `eval` runs code that cannot be checked statically
    __import__("time")  ### RPY14: `__import__`


@durable
def addresses(name: str) -> Flow[object]:
    yield from Log(name)
    by_id = sorted([name], key=id)  ### RPY19: `id` returns a different number
    return hash(name)  ### RPY19: `hash` returns a different number


@durable
def inside(name: str) -> Flow[object]:
    import time

    def later() -> float:
        return time.time()  ### RPY10: `time.time`

    never = lambda: time.time()  ### RPY10: `time.time`
    yield from Log(name)
    return later()


def unused(name: str) -> float:
    """Nobody calls this from a workflow."""
    return clock.time()
