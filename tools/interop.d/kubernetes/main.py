"""Starts the control plane and runs the parts of the test concurrently. `run` describes the options."""

import argparse
import os
import shutil
import sys
import threading
import time
import traceback
from pathlib import Path

import chart
import dns
import installations
import namespaces
from control_plane import ControlPlane
from kubelet import Kubelet, create_network

STARTED = time.monotonic()


def main():
    parser = argparse.ArgumentParser(prog="tools/interop kubernetes")
    parser.add_argument("--build", type=Path, required=True)
    parser.add_argument("--scratch", type=Path, required=True)
    parser.add_argument("--from", dest="old", type=Path)
    parser.add_argument("--set", action="append", default=[])
    parser.add_argument("parts", nargs="*")
    options = parser.parse_args()
    parts = {
        "chart": lambda kubelet, say: chart.check(kubelet, say, old_chart),
        "secret": lambda kubelet, say: installations.with_secret(kubelet, say, options.set),
        "cert-manager": lambda kubelet, say: installations.with_cert_manager(kubelet, say, options.set, old_chart),
        "migration": lambda kubelet, say: installations.with_migration(kubelet, say, options.set, old_chart),
        "namespaces": lambda kubelet, say: namespaces.check(kubelet, say, options.set),
    }
    if not set(options.parts) <= parts.keys():
        parser.error(f"the parts are {', '.join(parts)}")
    scratch = options.scratch
    shutil.rmtree(scratch, ignore_errors=True)
    (scratch / "logs").mkdir(parents=True)

    def fail(failure):
        traceback.print_exception(failure.exc_value)
        print(f"tools/interop kubernetes failed; the logs are in {scratch}/logs", file=sys.stderr, flush=True)
        os._exit(1)

    threading.excepthook = fail
    create_network()
    api = ControlPlane(scratch)
    api.define_resources("cert-manager.io", "Certificate", "Issuer")
    api.define_resources("monitoring.coreos.com", "ServiceMonitor")
    kubelet = Kubelet(api, scratch, options.build)
    old_chart = None
    if options.old:
        version, old_chart = chart.check_out(options.old, scratch)
        kubelet.images[f"tandem:{version}"] = options.old.resolve()
    threading.Thread(target=kubelet.serve, daemon=True).start()
    threading.Thread(target=dns.serve, args=[kubelet], daemon=True).start()
    threads = []
    for name in dict.fromkeys(options.parts or parts):

        def say(text, name=name):
            print(f"{time.monotonic() - STARTED:3.0f} s  {name}: {text}", flush=True)

        threads.append(threading.Thread(target=parts[name], args=[kubelet, say], daemon=True))
        threads[-1].start()
    for thread in threads:
        thread.join()
    # The pods and the control plane end with this process, which is PID 1 of their namespace.
    os._exit(0)


main()
