"""Fills a namespace with the jobs of each queue, and then starts its worker."""

import argparse
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from installer import Unavailable, install
from launcher import Cluster, background, until
from stores import stop_on_sigterm

CLUSTER_PORT, PORT = 14960, 14971
SOURCES = Path(__file__).resolve().parent / "apps"
ERROR = re.compile("Error|error|OOM")
# The result of a small job is larger than the job.
JOB_BYTES = (5_000, 10)
# The registry, the packages, the producer and the worker.
QUEUES = {
    "rq": ("pip", "rq==3.*", "python with_rq.py", "rq worker --url {url}"),
    "bullmq": ("npm", "bullmq@6 ioredis@6", "node with_bullmq.mjs", "node with_bullmq.mjs worker"),
}


def drain(cluster: Cluster, queue: str, job_bytes: int, packages: Path) -> bool:
    registry, libraries, producer, worker = QUEUES[queue]
    home, name = packages / queue, f"{queue}-{job_bytes}"
    url = cluster.run("namespace", "create", name, "--size", "1MiB").strip().replace(":6379", f":{PORT}")
    done, log = cluster.folder / f"{name}.done", cluster.folder / f"{name}.log"
    env = install(registry, libraries, home, SOURCES) | {"REDIS_URL": url, "DONE_FILE": str(done)}
    env["JOB_BYTES"] = str(job_bytes)
    accepted = subprocess.check_output(producer.split(), cwd=home, env=env, text=True, timeout=300).split()
    done.touch()
    with background(worker.format(url=url).split(), log, home, env) as process:

        def has_ended() -> bool:
            has_failed = process.poll() is not None or ERROR.search(log.read_text())
            return bool(has_failed) or set(done.read_text().split()) >= set(accepted)

        with suppress(TimeoutError):
            until("the jobs", 600, has_ended)
    ran, output = done.read_text().split(), log.read_text()
    has_passed = bool(accepted) and sorted(ran) == sorted(accepted) and not ERROR.search(output)
    print(f"{name}: {len(accepted)} jobs until OOM, of which {len(ran)} ran", flush=True)
    if not has_passed:
        print(f"FAILED. The worker's last output:\n{output[-3000:]}")
    return has_passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="tools/interop full-queues", description=__doc__)
    parser.add_argument("--build", type=Path, required=True, help="the directory of the binaries")
    parser.add_argument("--packages", type=Path, required=True, help="where the libraries go")
    options = parser.parse_args()
    stop_on_sigterm()
    with Cluster(options.build / "tandem") as cluster:
        cluster.configure("full-queues", CLUSTER_PORT, [])
        cluster.start()
        cluster.start_sidecar(PORT, "--timeout", "30s")
        try:
            packages = options.packages.resolve()
            results = [drain(cluster, queue, size, packages) for queue in QUEUES for size in JOB_BYTES]
        except Unavailable as error:
            print(f"skipped: {error}")
            return 3
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
