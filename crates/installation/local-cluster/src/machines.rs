//! Switches the machines of a test cluster on and off.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use host::namespaces::Machine;
use host::node_cleanup;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::files::Files;
use crate::plan::Plan;
use crate::{network, programs};

/// How long killed processes may take to end. One that waits for a dead disk or server never does.
const KILLED_WITHIN: Duration = Duration::from_secs(30);

/// Creates the namespaces of machine `number`, which is off, and links it to `switch`.
pub async fn switch_on(plan: &Plan, number: u8, files: Files, switch: &Machine) -> Result<()> {
    let name = plan.name(number);
    // A run directory may outlast a reboot of the host.
    switch_off(plan, number).await?;
    files.prepare()?;
    let machine = plan.namespace_dir().make_machine(&name, move || files.mount())?;

    let connected = network::connect(plan, number, switch, &machine);
    if connected.is_err() {
        switch_off(plan, number).await?;
    }
    connected.with_context(|| format!("connect {name}"))
}

/// Ends machine `number` as a power cut does: its processes and pods are killed, and what it had in memory is lost.
pub async fn switch_off(plan: &Plan, number: u8) -> Result<()> {
    let name = plan.name(number);
    if let Some(machine) = plan.machine(number) {
        kill_all(&machine, &plan.cgroup_of(number)).await.with_context(|| format!("stop {name}"))?;
        network::unplug(plan, number);
        node_cleanup::remove_cgroups(&plan.cgroup_of(number));
    }

    plan.namespace_dir().remove_machine(&name);
    let run_dir = plan.run_of(number);
    mounts::remove_tree(&run_dir).with_context(|| format!("delete {}", run_dir.display()))
}

async fn kill_all(machine: &Machine, cgroup: &str) -> Result<()> {
    let began = Instant::now();
    loop {
        // Isopod comes before the pods, so that it does not report their end.
        let mut processes = machine.processes()?;
        processes.extend(descendants(&processes));
        processes.extend(node_cleanup::processes_in_cgroup(cgroup));
        let Some(first) = processes.first() else { return Ok(()) };
        ensure!(began.elapsed() < KILLED_WITHIN, "process {first} does not end");

        for process in processes {
            let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The processes below `ancestors`. A pod without a cgroup is known only as the child of its shim.
fn descendants(ancestors: &[i32]) -> Vec<i32> {
    let mut children = BTreeMap::<i32, Vec<i32>>::new();
    for process in programs::process_ids().filter(|_| !ancestors.is_empty()) {
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        let parent = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(1)?.parse().ok());
        children.entry(parent.unwrap_or_default()).or_default().push(process);
    }

    let (mut found, mut pending) = (Vec::new(), ancestors.to_vec());
    while let Some(process) = pending.pop() {
        let below = children.remove(&process).unwrap_or_default();
        found.extend(&below);
        pending.extend(below);
    }
    found
}

/// A command that runs `program` on machine `number`.
pub fn command_on(plan: &Plan, number: u8, program: impl AsRef<OsStr>) -> Result<Command> {
    plan.machine(number).with_context(|| format!("{} is stopped", plan.name(number)))?.command(program)
}
