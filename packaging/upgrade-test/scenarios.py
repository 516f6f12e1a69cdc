"""What happens to an upgrade. Each scenario returns the release that must then run everywhere."""

import re
import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cluster import (
    KUBECONFIG,
    SHARED,
    Cluster,
    Failure,
    Machine,
    eventually,
    expect,
    kubectl,
    machines,
)
from releases import CRASHES, HANGS, STARTS_NO_PODS, WRITES_BAD_RULES, Release

# How long a machine may take to pass, and how long it waits for a command that has vanished.
TIMEOUT = "90s"
COMMAND_SECONDS = 1200


class Command:
    """A run of the new release's program on the laptop. Its output is shown as it arrives."""

    def __init__(self, program: Path, *arguments: str | Path) -> None:
        self.output = ""
        self.process = subprocess.Popen(
            [program, *arguments],
            env={"KUBECONFIG": str(KUBECONFIG), "HOME": str(SHARED), "PATH": "/usr/bin:/bin"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        for line in self.process.stdout or ():
            print(f"    {time.strftime('%T')} {line}", end="", flush=True)
            self.output += line

    def await_line(self, pattern: str) -> re.Match[str]:
        deadline = time.monotonic() + COMMAND_SECONDS
        while True:
            is_running = self.reader.is_alive() and time.monotonic() < deadline
            if match := re.search(pattern, self.output, re.MULTILINE):
                return match
            expect(is_running, f"the command has not printed {pattern}")
            time.sleep(0.05)

    def succeeds(self) -> bool:
        """Waits for the command's end."""
        self.reader.join(COMMAND_SECONDS)
        expect(not self.reader.is_alive(), "the command does not end")
        return self.process.wait() == 0

    def expect_failure(self, reason: str) -> None:
        expect(not self.succeeds(), "the command has succeeded")
        self.await_line(reason)


@dataclass
class Stage:
    """A cluster on the release `present`, which the scenario tries to take to `target`."""

    cluster: Cluster
    present: Release
    target: Release
    new: Release
    commands: list[Command] = field(default_factory=list)
    # The names of the machines that have lost power.
    cut: set[str] = field(default_factory=set)

    def isopod(self, *arguments: str | Path) -> Command:
        self.commands.append(Command(self.new.program, *arguments))
        return self.commands[-1]

    def upgrade(self, files: list[Path] | None = None) -> Command:
        return self.isopod(
            "upgrade", "--yes", "--timeout", TIMEOUT, *(files or self.target.files())
        )

    def cut_power(self, machine: Machine) -> None:
        machines("cut", machine.name)
        self.cut.add(machine.name)
        print(f"    {time.strftime('%T')} ({machine.name} has lost power)", flush=True)

    def reboot(self, machine: Machine) -> None:
        self.cut_power(machine)
        machines("boot", machine.name)

    def repeat(self) -> Release:
        """Runs the command again, as soon as the site is back."""
        eventually(self.cluster.containers)
        expect(self.upgrade().succeeds(), "the repeated command has failed")
        return self.target


def upgrade(stage: Stage) -> Release:
    expect(stage.upgrade().succeeds(), "the command has failed")
    return stage.target


def second_command(stage: Stage) -> Release:
    first = stage.upgrade()
    first.await_line(": trying")
    stage.upgrade().expect_failure("(?i)another|already")

    expect(first.succeeds(), "the first command has failed")
    return stage.target


def nothing_to_do(stage: Stage) -> Release:
    command = stage.upgrade(stage.present.files())
    expect(command.succeeds(), "the command has failed")
    command.await_line("^Nothing to do")

    if stage.present is stage.new:
        expect(": sending" not in command.output, "a file was sent in vain")
    return stage.present


def damaged_file(stage: Stage) -> Release:
    files = stage.target.damaged(SHARED)
    command = stage.upgrade(files)
    command.expect_failure(re.escape(files[0].name))

    expect(": trying" not in command.output, "a machine was changed")
    return stage.present


def node_off(stage: Stage) -> Release:
    machine = stage.cluster.machines[-1]
    stage.cut_power(machine)
    command = stage.upgrade()
    command.expect_failure(machine.name)

    expect(": trying" not in command.output, "a machine was changed")
    machines("boot", machine.name)
    return stage.present


def crashing_release(stage: Stage) -> Release:
    stage.upgrade(stage.new.with_wrapper(CRASHES, SHARED)).expect_failure(": trying")
    return stage.present


def hanging_release(stage: Stage) -> Release:
    stage.upgrade(stage.new.with_wrapper(HANGS, SHARED)).expect_failure(": trying")
    return stage.present


def release_without_pods(stage: Stage) -> Release:
    stage.upgrade(stage.new.with_wrapper(STARTS_NO_PODS, SHARED)).expect_failure(": trying")
    return stage.present


def release_with_bad_rules(stage: Stage) -> Release:
    command = stage.upgrade(stage.new.with_wrapper(WRITES_BAD_RULES, SHARED))
    command.expect_failure("has failed to set up the rules for Services")

    nodes = kubectl("get", "nodes", "--output", "json")
    expect("ServiceRulesFailed" not in nodes, "the trial has left its condition")
    return stage.present


def laptop_vanishes_in_trial(stage: Stage) -> Release:
    command = stage.upgrade()
    command.await_line("^watching")
    command.process.kill()

    if stage.target is stage.new:
        stage.isopod("status").await_line("^releases .* on trial")
        stage.isopod("backup", "create").expect_failure("trying a new release")
    return stage.present


def laptop_vanishes_in_installation(stage: Stage) -> Release:
    command = stage.upgrade()
    command.await_line(": installing")
    time.sleep(2)
    command.process.kill()
    return stage.repeat()


def power_cut(stage: Stage, command: Command, machine: Machine) -> Release:
    """The command may go on, or give up."""
    stage.reboot(machine)
    if command.succeeds():
        return stage.target
    return stage.repeat() if ": installing" in command.output else stage.present


def power_cut_in_check(stage: Stage) -> Release:
    command = stage.upgrade()
    machine = stage.cluster.machines[-1]
    # The file has this name while it arrives.
    await_on(machine, "ls /usr/local/lib/isopod-upgrade/package.*")
    return power_cut(stage, command, machine)


def power_cut_in_trial(stage: Stage) -> Release:
    command = stage.upgrade()
    machine = stage.cluster.named(command.await_line(r"^(\w+): passed")[1])
    return power_cut(stage, command, machine)


def power_cut_in_unpacking(stage: Stage) -> Release:
    return power_cut_in_dpkg(stage, "[ -e /usr/bin/isopod.dpkg-new ]")


def power_cut_in_configuring(stage: Stage) -> Release:
    return power_cut_in_dpkg(stage, "pgrep --full '[i]sopod.postinst'")


def power_cut_in_dpkg(stage: Stage, moment: str) -> Release:
    command = stage.upgrade()
    machine = stage.cluster.machines[0]
    command.await_line("^watching")
    await_on(machine, moment)

    stage.reboot(machine)
    try:
        machine.check_dpkg()
    except Failure:
        command.succeeds()
        return stage.repeat()
    raise Failure("the power cut has missed dpkg")


def await_on(machine: Machine, condition: str) -> None:
    """Waits until a shell's condition holds on the machine."""
    script = f"until {condition} >/dev/null 2>&1; do sleep 0.02; done"
    machine.run("timeout 600 sh", stdin=script)


Scenario = Callable[[Stage], Release]

# In this order, most faults meet an upgrade from the previous release, and each `upgrade` goes back.
SCENARIOS: dict[str, list[Scenario]] = {
    "four": [
        node_off,
        crashing_release,
        release_without_pods,
        release_with_bad_rules,
        laptop_vanishes_in_trial,
        power_cut_in_trial,
        second_command,
        nothing_to_do,
        upgrade,
        laptop_vanishes_in_installation,
        power_cut_in_unpacking,
    ],
    "single": [
        damaged_file,
        crashing_release,
        hanging_release,
        release_without_pods,
        release_with_bad_rules,
        laptop_vanishes_in_trial,
        power_cut_in_check,
        power_cut_in_trial,
        second_command,
        upgrade,
        power_cut_in_unpacking,
        power_cut_in_configuring,
        laptop_vanishes_in_installation,
    ],
}
