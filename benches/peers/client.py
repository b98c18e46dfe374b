"""Measures allocations and releases with the Python client, for ours.rs.

client.py sync|asyncio ENDPOINT PREFIX WORKERS CALLERS SECONDS

The callers share one client, and use the workers PREFIXw0, PREFIXw1, ... in turn. The output has
the format of `portwarden bench -o json`, with the client's processor time for one call. A failed
call ends the program. With an empty ENDPOINT, the client reads its settings from the environment.
"""

import asyncio
import itertools
import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from time import perf_counter, process_time

from portwarden_client import AsyncClient, Claim, Client, Ports

WARM_UP_SECONDS = 0.25

api, endpoint, prefix = sys.argv[1], sys.argv[2] or None, sys.argv[3]
workers, callers, seconds = int(sys.argv[4]), int(sys.argv[5]), float(sys.argv[6])
numbers = itertools.count()
latencies_ms: list[float] = []


def claims(seconds: float) -> Iterator[Claim]:
    """Yields claims for this time, and at least one."""
    end = perf_counter() + seconds
    for number in numbers:
        worker = f"{prefix}w{number % workers}"
        yield Claim(f"{prefix}{number}", ports=[Ports()], worker=worker, bound=True)
        if perf_counter() >= end:
            return


@contextmanager
def timed() -> Iterator[None]:
    began = perf_counter()
    yield
    latencies_ms.append((perf_counter() - began) * 1000)


def call_sync(client: Client, seconds: float) -> None:
    for claim in claims(seconds):
        with timed():
            held = client.allocate(claim)
        with timed():
            client.release(held)


async def call_async(client: AsyncClient, seconds: float) -> None:
    for claim in claims(seconds):
        with timed():
            held = await client.allocate(claim)
        with timed():
            await client.release(held)


def phases() -> Iterator[float]:
    """Yields the durations of the warm-up and of the measurement, and then prints the result."""
    yield min(WARM_UP_SECONDS, seconds)
    latencies_ms.clear()
    began, used = perf_counter(), process_time()
    yield seconds
    print(json.dumps(report(perf_counter() - began, process_time() - used)))


def report(seconds: float, processor_seconds: float) -> dict[str, object]:
    ms, calls = sorted(latencies_ms), len(latencies_ms)
    percentiles = {f"p{percent}_ms": ms[calls * percent // 100] for percent in (50, 90, 99)}
    return {
        "workload": api,
        "clients": callers,
        "seconds": seconds,
        "operations": calls,
        "operations_per_second": calls / seconds,
        "ports_per_second": calls / 2 / seconds,
        "processor_us_per_call": processor_seconds / calls * 1e6,
        "errors": 0,
        "latency": {"all": {"calls": calls, "max_ms": ms[-1], **percentiles}},
    }


def measure_sync() -> None:
    with Client(endpoint) as client, ThreadPoolExecutor(callers) as threads:
        for duration in phases():
            list(threads.map(call_sync, [client] * callers, [duration] * callers))


async def measure_async() -> None:
    async with AsyncClient(endpoint) as client:
        for duration in phases():
            await asyncio.gather(*(call_async(client, duration) for _ in range(callers)))


if api == "sync":
    measure_sync()
else:
    asyncio.run(measure_async())
