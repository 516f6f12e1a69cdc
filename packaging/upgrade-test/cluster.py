"""Installs a cluster on the containers of `machines`, and finds out what it runs."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from load import enter_network, request_page
from releases import Release

HERE = Path(__file__).resolve().parent
HOME = Path(os.environ.setdefault("MACHINES", "/var/tmp/isopod-machines"))
SHARED = HOME / "shared"
KUBECONFIG = SHARED / "kubeconfig"
PROGRAM_NAMES = ("isopod", "isopod-real")

T = TypeVar("T")


class Failure(Exception):
    """Isopod has not done what it should."""


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


def eventually(attempt: Callable[[], T], seconds: float = 300) -> T:
    """Repeats `attempt` until it raises nothing."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return attempt()
        except (Failure, OSError):
            if time.monotonic() > deadline:
                raise
        time.sleep(2)


def machines(*arguments: str, stdin: str = "") -> str:
    """Runs the script `machines`, and returns its output."""
    command = [str(HERE / "machines"), *arguments]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    expect(result.returncode == 0, f"{' '.join(arguments)}:\n{result.stdout}{result.stderr}")
    return result.stdout.strip()


def shared(file: Path) -> Path:
    """The path at which machines see a file."""
    return "/shared" / file.relative_to(SHARED)


@dataclass
class Machine:
    """An agent is behind NAT."""

    name: str
    is_agent: bool = False
    has_package: bool = True

    @property
    def unit(self) -> str:
        return "isopod-agent" if self.is_agent else "isopod"

    @property
    def program(self) -> str:
        return "/usr/bin/isopod" if self.has_package else "/usr/local/bin/isopod"

    def address(self) -> str:
        return machines("address", self.name)

    def run(self, script: str, stdin: str = "") -> str:
        return machines("enter", self.name, "sh", "-ec", script, stdin=stdin)

    def install(self, release: Release) -> None:
        machines("create", self.name, *(["--behind-nat"] if self.is_agent else []))
        if self.has_package:
            self.run(f"dpkg --install {shared(release.package)}")
        else:
            self.run(f"cd /root; tar -xf {shared(release.tarball)}; isopod-*/install.sh")

    def check_runs(self, release: Release) -> None:
        """Fails unless the release is installed and running, and no upgrade is under way."""
        upgrade = self.run("systemctl show isopod-upgrade --value --property ActiveState")
        expect(upgrade in ("inactive", "failed"), f"{self.name} is still being upgraded")
        expect(
            not self.run(f"systemctl show {self.unit} --value --property DropInPaths"),
            f"{self.name} still has the drop-in of a trial",
        )

        # This includes the Ingress proxy and cluster DNS, which outlive the server.
        self.run(f"systemctl is-active {self.unit}")
        running = set(self.run("readlink /proc/[0-9]*/exe || true").splitlines())
        running = {path for path in running if Path(path).name.split(" ")[0] in PROGRAM_NAMES}
        expect(running == {self.program}, f"{self.name} runs {running}")

        expect(self.has(release), f"{self.name} has not installed the {release.name} release")

    def has(self, release: Release) -> bool:
        """Whether the release's program is installed."""
        return not self.run(f"cmp {self.program} {shared(release.program)} 2>&1 || true")

    def check_dpkg(self) -> None:
        """Fails unless dpkg's records match the files."""
        status = self.run("dpkg --status isopod 2>&1 || true")
        is_installed = "Status: install ok installed" in status
        expect(is_installed == self.has_package, f"dpkg on {self.name} says: {status}")

        # The agent's configuration file was edited.
        differences = self.run(
            "dpkg --audit; dpkg --verify isopod 2>/dev/null | grep -v ' c /' || :"
        )
        expect(not differences, f"dpkg on {self.name} finds: {differences}")


SHAPES = {
    "single": [Machine("s1")],
    "four": [
        Machine("s1"),
        Machine("s2"),
        Machine("s3", has_package=False),
        Machine("a1", is_agent=True),
    ],
}


@dataclass
class Cluster:
    """The first machine is a server, and has the database."""

    machines: list[Machine]

    def servers(self) -> list[str]:
        return [machine.address() for machine in self.machines if not machine.is_agent]

    def named(self, name: str) -> Machine:
        return next(machine for machine in self.machines if machine.name == name)

    def install(self, release: Release, images: Path) -> None:
        """Follows the manual, and deploys the site."""
        first, *others = self.machines
        for machine in self.machines:
            machine.install(release)

        first.run("isopod up --cluster-init" if others else "isopod up")
        server = f"https://{first.address()}:6443"
        kubeconfig = first.run("cat /etc/isopod/kubeconfig.yaml")
        KUBECONFIG.write_text(kubeconfig.replace("https://127.0.0.1:6443", server))

        for machine in others:
            if machine.is_agent:
                self.join_agent(machine, server)
            else:
                token = first.run("cat /var/lib/isopod/server-token")
                machine.run(f"isopod up --server {server} --token {token}")

        for image, takers in [("busybox.tar", self.machines), ("postgres.tar", [first])]:
            shutil.copy(images / image, SHARED)
            for machine in takers:
                machine.run(f"isopod ctr images import /shared/{image}")
        kubectl("apply", "--filename", str(HERE / "site.yaml"))

    def join_agent(self, agent: Machine, server: str) -> None:
        token = self.machines[0].run("cat /var/lib/isopod/token")
        agent.run("cat >>/etc/isopod/config.yaml", f"server: {server}\ntoken: {token}\n")
        agent.run("systemctl enable --now isopod-agent")

        public = f"flannel.alpha.coreos.com/public-ip-overwrite={agent.address()}"
        eventually(lambda: kubectl("annotate", "node", agent.name, public))
        agent.run("systemctl restart isopod-agent")

    def connect(self) -> None:
        """Moves this process to the laptop's place in the machines' network."""
        enter_network(f"/run/netns/machines-{HOME.name}")

    def containers(self) -> dict[str, list[str]]:
        """By node, the ID and restart count of each of the site's containers. All must be ready."""
        found: dict[str, list[str]] = {}
        pods = json.loads(kubectl("get", "pods", "--output", "json"))["items"]
        expect(len(pods) == len(self.machines) + 1, f"the site has {len(pods)} pods")

        for pod in pods:
            (status,) = pod["status"].get("containerStatuses", [{"ready": False}])
            expect(status["ready"], f"{pod['metadata']['name']} is not ready")
            identity = f"{status['containerID']} {status['restartCount']}"
            found.setdefault(pod["spec"]["nodeName"], []).append(identity)
        return found

    def version_snapshots(self) -> str:
        """Lists those that the first server has saved at the first start of a version."""
        return self.machines[0].run("find /var/lib/isopod/snapshots -name 'new-version-*' || true")

    def check_works(self) -> None:
        """Fails unless the site answers, and each machine is healthy and can start a pod."""
        self.containers()
        for server in self.servers():
            request_page(server)
        for machine in self.machines:
            # An agent may not read enough for --check.
            # Releases differ in what their text leaves out.
            check = "" if machine.is_agent else "--check"
            status = machine.run(f"isopod status -o json {check}")
            expect("a pod starts" in status, f"{machine.name} starts no pod:\n{status}")


def kubectl(*arguments: str) -> str:
    options = ["--kubeconfig", str(KUBECONFIG), "--cache-dir", str(SHARED / "kubectl")]
    return machines("outside", "kubectl", "--request-timeout=30s", *options, *arguments)
