"""Measures two clusters in alternating rounds, so that both see the same noise."""

import csv
import statistics
import subprocess
from pathlib import Path

import stores

COMMANDS = [
    "get key:__rand_int__",
    "set key:__rand_int__ value",
    "incr counter:__rand_int__",
    "incr hot",
    "lpush list:__rand_int__ item",
]
# The number of requests in one measurement, by the depth of the pipelines.
# The first pipelines of a new connection share fewer commits, so they must be a small part.
REQUESTS = {1: 10_000, 16: 160_000}


def measure(port: int, command: str, depth: int) -> float:
    options = f"-p {port} -c 50 -P {depth} -n {REQUESTS[depth]} -r 100000 --csv"
    output = subprocess.check_output(["redis-benchmark", *f"{options} {command}".split()], text=True)
    return float(list(csv.reader(output.splitlines()))[-1][1])


def compare(old: Path, new: Path, rounds: int) -> None:
    with stores.tandem(old) as first, stores.tandem(new, port_offset=20) as second:
        ports = [first.port(), second.port()]
        print(f"{'50 connections':32}{'depth':>6}{'old':>10}{'new':>10}{'ratio':>8}")
        for command, depth in ((a, b) for a in COMMANDS for b in REQUESTS):
            rates: dict[int, list[float]] = {port: [] for port in ports}
            for turn in range(rounds):
                for port in reversed(ports) if turn % 2 else ports:
                    rates[port].append(measure(port, command, depth))
            before, after = (statistics.median(rates[port]) for port in ports)
            print(f"{command:32}{depth:6}{before:10.0f}{after:10.0f}{after / before:8.2f}", flush=True)
