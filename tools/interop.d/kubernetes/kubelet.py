"""Emulates the kubelets of all nodes, and knows nothing about Tandem but the image's entry point.

Each pod gets a network namespace with an address that was never used before, and each container its
own PID, mount and UTS namespaces. Commands, variables, volumes, probes and grace periods come from the
pod's spec. Resource limits, seccomp and file ownership are not emulated.
"""

import http.client
import itertools
import json
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import volumes
from control_plane import GATEWAY, run

HERE = Path(__file__).parent
CONTAINERFILE = (HERE / "../../packaging/Containerfile").read_text()
ENTRYPOINT = Path(json.loads(re.search(r"^ENTRYPOINT (.*)", CONTAINERFILE, re.M)[1])[0]).name


def create_network():
    # `ip netns` keeps its namespaces in /run.
    run("mount", "-t", "tmpfs", "run", "/run")
    commands = f"link set lo up\nlink add pods type bridge\naddr add {GATEWAY}/16 dev pods\nlink set pods up\n"
    # A bridge otherwise takes the address of a port, and changes it when that pod is deleted.
    run("ip", "-batch", "-", input=commands + "link set pods address 02:00:00:00:00:01\n")


def http_get(address, port, path, timeout=5):
    """Returns the status and the text of the response, or 0 and the error."""
    connection = http.client.HTTPConnection(address, port, timeout=timeout)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    finally:
        connection.close()


class Probe:
    def __init__(self, container, spec):
        self.container, self.spec = container, spec
        self.due = time.monotonic() + spec.get("initialDelaySeconds", 0)
        self.has_passed, self.failures = False, 0

    def poll(self):
        if time.monotonic() >= self.due:
            self.due = time.monotonic() + self.spec["periodSeconds"]
            request, ports = self.spec["httpGet"], self.container.spec["ports"]
            port = next(it["containerPort"] for it in ports if it["name"] == request["port"])
            status, _ = http_get(self.container.pod.address, port, request["path"], self.spec["timeoutSeconds"])
            self.has_passed |= 200 <= status < 400
            self.failures = 0 if 200 <= status < 400 else self.failures + 1
            self.has_passed &= not self.has_failed()

    def has_failed(self):
        return self.failures >= self.spec["failureThreshold"]


class Container:
    def __init__(self, pod, spec):
        self.pod, self.spec = pod, spec
        self.log = pod.kubelet.scratch / "logs" / f"{pod.namespace}.{pod.name}.{spec['name']}.log"
        self.process, self.probes = None, {}

    def variables(self):
        """The environment, with the fields of the downward API. A missing label is empty."""
        pod = self.pod
        fields = {"metadata.name": pod.name, "status.podIP": pod.address, "spec.nodeName": pod.spec["nodeName"]}

        def value(variable):
            if "valueFrom" not in variable:
                return variable.get("value", "").replace("$$", "$")
            path = variable["valueFrom"]["fieldRef"]["fieldPath"]
            label = re.fullmatch(r"metadata\.labels\['(.*)'\]", path)
            return pod.labels.get(label[1], "") if label else fields[path]

        variables = {}
        for variable in self.spec.get("env", []):
            # $(NAME) refers to an earlier variable.
            variables[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda it: variables.get(it[1], it[0]), value(variable))
        return variables

    def command_line(self, command):
        """Runs `command` with this container's variables, volumes and network."""
        pod = self.pod
        build = pod.kubelet.images.get(self.spec["image"], pod.kubelet.build)
        line = ["nsenter", f"--net=/run/netns/{pod.interface}", "unshare", "--pid", "--mount", "--uts", "--fork"]
        line += ["--kill-child", HERE / "container", pod.directory, build, pod.name]
        line += [str(pod.spec["securityContext"]["runAsUser"])]
        for mount in self.spec.get("volumeMounts", []):
            line += [pod.volumes[mount["name"]], mount["mountPath"], "ro" if mount.get("readOnly") else "rw"]
        line += ["--", *(f"{name}={value}" for name, value in self.variables().items())]
        return line + list(command)

    def start(self):
        command = self.spec.get("command", [ENTRYPOINT]) + self.spec.get("args", [])
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(self.command_line(command), stdout=log, stderr=log)
        self.probes = {name: Probe(self, spec) for name, spec in self.spec.items() if name.endswith("Probe")}

    def send(self, number):
        """Signals PID 1 of the container, which is the child of `unshare`."""
        for stat in Path("/proc").glob("[0-9]*/stat"):
            try:
                if int(stat.read_text().rpartition(") ")[2].split()[1]) == self.process.pid:
                    os.kill(int(stat.parent.name), number)
            except OSError:
                pass  # The process has exited.

    def poll(self):
        """Runs the due probes, restarts the container if it has exited, and returns whether it is ready."""
        if self.process.poll() is not None:
            self.pod.restarts += 1
            time.sleep(1)
            self.start()
        startup = self.probes.get("startupProbe")
        is_starting = startup and not startup.has_passed
        for name, probe in self.probes.items():
            if (probe is startup) == bool(is_starting):
                probe.poll()
                if probe.has_failed() and name != "readinessProbe":
                    self.send(signal.SIGKILL)
        return all(probe.has_passed for name, probe in self.probes.items() if name != "livenessProbe")

    def stop(self, deadline):
        self.send(signal.SIGTERM)
        try:
            self.process.wait(max(0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            self.send(signal.SIGKILL)
            self.process.wait()


class Pod:
    def __init__(self, kubelet, pod, number):
        self.kubelet, self.spec, self.number = kubelet, pod["spec"], number
        self.namespace, self.name, self.labels = (pod["metadata"][it] for it in ("namespace", "name", "labels"))
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.interface, self.directory = f"pod{number}", kubelet.scratch / "pods" / str(number)
        self.address, self.is_ready, self.restarts = None, False, 0
        # Set when the pod is deleted.
        self.grace_period = None
        self.volumes, self.projected = {}, {}
        initial = [Container(self, it) for it in self.spec.get("initContainers", [])]
        self.sidecars = [it for it in initial if it.spec.get("restartPolicy") == "Always"]
        self.init_containers = [it for it in initial if it not in self.sidecars]
        self.containers = [Container(self, it) for it in self.spec["containers"]]

    def execute(self, *command):
        """Like `kubectl exec`."""
        return run(*self.containers[0].command_line(command))

    def update_volumes(self):
        """Returns whether all volumes are available."""
        for volume in self.spec["volumes"]:
            name, claim = volume["name"], volume.get("persistentVolumeClaim")
            directory = self.kubelet.claim(self.namespace, claim["claimName"]) if claim else self.directory / name
            if name not in self.volumes:
                directory.mkdir(parents=True, exist_ok=True)
                self.volumes[name] = directory
            if spec := volume.get("projected"):
                files = volumes.project(spec["sources"], self.namespace, self.kubelet)
                if files is None:
                    return False
                if files != self.projected.get(name):
                    volumes.swap(directory, files, spec["defaultMode"])
                    self.projected[name] = files
        return True

    def create_sandbox(self):
        name, address = self.interface, f"10.244.{1 + self.number // 250}.{1 + self.number % 250}"
        outside = f"netns add {name}\nlink add {name} type veth peer name eth0 netns {name}\n"
        run("ip", "-batch", "-", input=f"{outside}link set {name} master pods up\n")
        run("ip", "-n", name, "-batch", "-", input=f"link set lo up\naddr add {address}/16 dev eth0\nlink set eth0 up\n")
        for directory in ("root", "etc"):
            (self.directory / directory).mkdir(parents=True)
        search = f"{self.namespace}.svc.cluster.local svc.cluster.local cluster.local"
        (self.directory / "etc/resolv.conf").write_text(f"nameserver {GATEWAY}\nsearch {search}\noptions ndots:5\n")
        (self.directory / "etc/hosts").write_text(f"127.0.0.1 localhost\n{address} {self.name}\n")
        (self.directory / "etc/nsswitch.conf").write_text("hosts: files dns\n")
        self.address = address

    def report(self, phase, is_ready):
        self.is_ready = is_ready
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}], "conditions": [condition]}
        self.kubelet.api.call("PATCH", f"{self.path}/status", {"status": status})

    def live(self):
        time.sleep(self.kubelet.start_delays.get((self.namespace, self.name), 0))
        self.kubelet.refresh_objects()
        while not self.update_volumes():
            time.sleep(0.25)
        self.create_sandbox()
        for container in self.init_containers:
            container.start()
            while container.process.wait():
                time.sleep(1)
                container.start()
        for sidecar in self.sidecars:
            sidecar.start()
            while not sidecar.poll():
                time.sleep(0.1)
        for container in self.containers:
            container.start()
        self.report("Running", False)
        if self.spec["restartPolicy"] == "Never":
            self.report("Failed" if any(it.process.wait() for it in self.containers) else "Succeeded", False)
            return
        while self.grace_period is None:
            self.update_volumes()
            is_ready = all([it.poll() for it in self.sidecars + self.containers])
            if is_ready != self.is_ready:
                self.report("Running", is_ready)
            time.sleep(0.2)
        deadline = time.monotonic() + self.grace_period
        for container in self.containers + self.sidecars:
            container.stop(deadline)
        self.address = None
        run("ip", "-batch", "-", input=f"link del {self.interface}\nnetns del {self.interface}\n")
        self.kubelet.api.call("DELETE", self.path, {"gracePeriodSeconds": 0})


class Kubelet:
    def __init__(self, api, scratch, build):
        self.api, self.scratch, self.build = api, scratch, build
        # The directories with the binaries of images other than `build`.
        self.images = {}
        # All pods that have ever run, by UID, the oldest first.
        self.pods = {}
        # Seconds by namespace and pod name, as if an image had to be pulled.
        self.start_delays = {}
        self.refreshing = threading.Lock()
        self.refresh_objects()

    def claim(self, namespace, name):
        return self.scratch / "volumes" / namespace / name

    def refresh_objects(self):
        with self.refreshing:
            self.secrets = self.api.items("/api/v1/secrets?fieldSelector=type!%3Dhelm.sh/release.v1")
            self.config_maps = self.api.items("/api/v1/configmaps")
            self.services = self.api.items("/api/v1/services")

    def serve(self):
        for round_number in itertools.count():
            if round_number % 4 == 0:
                self.refresh_objects()
            for pod in self.api.items("/api/v1/pods?fieldSelector=spec.nodeName!%3D").values():
                uid = pod["metadata"]["uid"]
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, pod, len(self.pods))
                    threading.Thread(target=self.pods[uid].live, daemon=True).start()
                if self.pods[uid].grace_period is None:
                    self.pods[uid].grace_period = pod["metadata"].get("deletionGracePeriodSeconds")
            time.sleep(0.25)
