//! Stops a test cluster, or some of its nodes.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use host::purge;
use terminal::print_line;
use tokio::task::JoinHandle;

use crate::node_programs::isopod_on;
use crate::plan::{self, Plan};
use crate::programs::run;
use crate::{keeper, kubeconfig, list, machines, network, registry, shared_registries, template, tied};

/// How [`down`] stops the cluster.
#[derive(Clone, Copy)]
pub struct DownOptions {
    /// Whether to delete the cluster's state too, including the pods' volumes.
    pub purge: bool,
    pub pods: PodStop,
}

/// How a node's pods are stopped.
#[derive(Clone, Copy, PartialEq)]
pub enum PodStop {
    /// At once, without their grace periods.
    Kill,
    Graceful,
    /// Gracefully, and the next run of each container has the files of this one.
    KeepingFiles,
}

/// Stops the cluster and removes its machines and their network; with `purge` also its state and the file `kubeconfig`,
/// but not the user's manifests, images and snapshots.
pub async fn down(plan: &Plan, kubeconfig: &Path, options: DownOptions) -> Result<()> {
    // Nothing needs to be left in order where nothing is kept.
    let is_lost = plan.is_lost();
    if !is_lost && !(options.purge && options.pods == PodStop::Kill) {
        shut_down(plan, &plan.numbers().collect::<Vec<_>>(), options.pods).await?;
    }

    keeper::stop(plan).await?;
    network::remove(plan).await?;
    futures::future::try_join_all(plan.numbers().map(|number| machines::switch_off(plan, number))).await?;
    plan.namespace_dir().remove()?;
    host::node_cleanup::remove_cgroups(&plan.cgroup_root);
    for name in ["nodes", tied::COMMAND_DIRECTORY, plan::FILE] {
        let path = plan.run_dir.join(name);
        mounts::remove_tree(&path).with_context(|| format!("delete {}", path.display()))?;
    }

    if options.purge {
        kubeconfig::delete_if_own(plan, kubeconfig)?;
        delete_state(plan)?;
    }
    if options.purge || is_lost {
        list::Lock::take()?.remove(plan)?;
        template::delete_unused()?;
    }
    Ok(())
}

fn delete_state(plan: &Plan) -> Result<()> {
    // A fork's manifests and registry settings are copies of its template's.
    let is_fork = plan.template.is_some();
    for directory in plan.data_dirs() {
        for path in
            purge::delete_entries(&directory, |name| is_fork || !data_dir::USER_DIRECTORIES.contains(&name))?
        {
            print_line!("{}", purge::describe_kept(&path));
        }
    }

    let registries = is_fork.then_some(shared_registries::DIRECTORY);
    for name in registries.into_iter().chain([registry::DIRECTORY, data_dir::UP_FLAGS, plan::FILE]) {
        let path = plan.data_dir.join(name);
        mounts::remove_tree(&path).with_context(|| format!("delete {}", path.display()))?;
    }

    // Foreign files are kept, and so are their directories.
    for name in ["nodes", shared_registries::DIRECTORY, "containerd", ""] {
        let _ = std::fs::remove_dir(plan.data_dir.join(name));
    }
    let _ = std::fs::remove_dir(&plan.run_dir);
    print_line!("{}", purge::describe_deleted(&plan.data_dir));
    Ok(())
}

/// Switches these machines off. Unless `is_abrupt`, their pods get their grace periods first.
pub async fn stop_nodes(plan: &Plan, numbers: &[u8], is_abrupt: bool) -> Result<()> {
    if !is_abrupt {
        shut_down(plan, numbers, PodStop::Graceful).await?;
    }
    futures::future::try_join_all(numbers.iter().map(|number| machines::switch_off(plan, *number))).await?;

    // The keeper's sockets would keep the machines' namespaces.
    if plan.namespace_dir().find(network::SWITCH).is_some() {
        keeper::start(plan).await?;
    }
    Ok(())
}

/// Cuts these machines off from the other nodes and the host. They keep running.
pub fn disconnect(plan: &Plan, numbers: &[u8]) -> Result<()> {
    for &number in numbers {
        ensure!(plan.machine(number).is_some(), "{} is stopped", plan.name(number));
    }
    numbers.iter().try_for_each(|number| network::cut_off(plan, *number))
}

/// Runs `isopod down` on those of the machines that are on.
async fn shut_down(plan: &Plan, numbers: &[u8], pods: PodStop) -> Result<()> {
    let flag = match pods {
        PodStop::Kill => Some("--force"),
        PodStop::Graceful => None,
        PodStop::KeepingFiles => Some("--keep-container-files"),
    };

    let mut stops = Vec::new();
    // The servers' stops are started last, so that agents log no connection errors.
    for &number in numbers.iter().rev().filter(|number| plan.machine(**number).is_some()) {
        let mut command = isopod_on(plan, number, "down")?;
        command.arg("--yes").args(flag);
        stops.push((plan.name(number), erased::spawn_blocking(move || run(&mut command))));
    }

    if pods != PodStop::Kill && !stops.is_empty() {
        print_line!("stopping {}; pods get their grace periods", terminal::count(stops.len(), "node"));
    }
    wait_for_stops(stops).await
}

/// Waits for the `down` of each node, which comes with the node's name. The error names every node that failed to stop.
async fn wait_for_stops(stops: Vec<(String, JoinHandle<Result<String>>)>) -> Result<()> {
    let mut failures = Vec::new();
    for (name, stop) in stops {
        match stop.await? {
            Ok(_) => print_line!("stopped {name}"),
            Err(error) => failures.push(format!("stop {name}: {error:#}")),
        }
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn down_names_every_node_that_failed_to_stop() {
        let stop = |name: &str, outcome| (name.to_owned(), erased::spawn_blocking(move || outcome));
        let stops = vec![
            stop("node-3", Err(anyhow::anyhow!("a mount is busy"))),
            stop("node-2", Ok(String::new())),
            stop("node-1", Err(anyhow::anyhow!("a process is left"))),
        ];

        let error = wait_for_stops(stops).await.unwrap_err();

        assert_eq!(error.to_string(), "stop node-3: a mount is busy\nstop node-1: a process is left");
        wait_for_stops(vec![stop("node-1", Ok(String::new()))]).await.unwrap();
    }
}
