"""Takes one step of the test with the official Python client, and prints what it sees."""

import sys
from pathlib import Path
from typing import Any

from kubernetes import client, config, stream, watch  # type: ignore[import-not-found, unused-ignore]

NAMESPACE = "clients"
STDIN = 0

config.load_kube_config()
api = client.CoreV1Api()


def list_pods() -> None:
    for pod in api.list_namespaced_pod(NAMESPACE).items:
        print(pod.metadata.name, pod.status.phase)


def watch_note() -> None:
    events = watch.Watch().stream(
        api.list_namespaced_config_map, NAMESPACE, label_selector="app=note"
    )
    for event in events:
        note = event["object"]
        print(event["type"], note.data["text"])

        if event["type"] == "ADDED":
            note.data["text"] = "second"
            api.replace_namespaced_config_map("note", NAMESPACE, note)
        elif event["type"] == "MODIFIED":
            api.delete_namespaced_config_map("note", NAMESPACE)
        else:
            return


def run_in_pod(script: str, stdin: bytes = b"") -> Any:
    """Returns the process once it has ended."""
    process = stream.stream(
        api.connect_get_namespaced_pod_exec,
        "web",
        NAMESPACE,
        command=["sh", "-c", script],
        stdin=bool(stdin),
        stdout=True,
        stderr=True,
        binary=True,
        _preload_content=False,
    )
    if stdin:
        process.write_stdin(stdin)
        process.close_channel(STDIN)

    process.run_forever()
    return process


def execute(script: str) -> None:
    process = run_in_pod(script)
    print("stdout:", process.read_stdout().decode())
    print("stderr:", process.read_stderr().decode())
    print("status:", process.returncode)


# This client has no function that copies, so its users do that through exec.
def upload() -> None:
    process = run_in_pod("cat >/files/data", Path("sent/data").read_bytes())
    sys.exit(process.returncode)


def download() -> None:
    Path("received/data").write_bytes(run_in_pod("cat /files/data").read_stdout())


def port_forward() -> None:
    forward = stream.portforward(
        api.connect_get_namespaced_pod_portforward, "web", NAMESPACE, ports="8080"
    )
    socket = forward.socket(8080)
    socket.sendall(b"GET / HTTP/1.0\r\n\r\n")
    while received := socket.recv(4096):
        sys.stdout.buffer.write(received)


STEPS: dict[str, Any] = {
    "list": list_pods,
    "watch": watch_note,
    "exec": execute,
    "upload": upload,
    "download": download,
    "port-forward": port_forward,
}
STEPS[sys.argv[1]](*sys.argv[2:])
