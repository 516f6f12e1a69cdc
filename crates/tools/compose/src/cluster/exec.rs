//! Runs a command in a service's container.

use anyhow::{Context, Result, ensure};
use erased::Sort;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use serde_json::{Value, json};

use super::project::Namespace;
use super::state::{container_id, is_running};
use super::streams;
use crate::container::Container;
use crate::machine::{Machine, NEEDS_NODE, Runtime};
use crate::names::object_name;
use crate::object::Meta;
use crate::source::assignment;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Exec {
    /// Give the command no terminal, even if this is one
    #[arg(long, short = 'T', alias = "no-TTY")]
    no_tty: bool,
    /// Run as this user
    #[arg(long, short, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Set a variable
    #[arg(long, short, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run in this directory
    #[arg(long, short, value_name = "DIRECTORY")]
    workdir: Option<String>,
    /// Leave the command running, and discard its output
    #[arg(long, short)]
    detach: bool,
    /// The replica, counted from 1
    #[arg(long)]
    index: Option<usize>,
    /// The service, then the command and its arguments
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
    words: Vec<String>,
}

/// The running pods of a service, or the one with this index. There is at least one.
pub async fn running_pods(namespace: &Namespace, service: &str, index: Option<usize>) -> Result<Vec<Pod>> {
    let mut pods = replicas(namespace.pods().await?, service, index)?;
    pods.retain(is_running);
    ensure!(!pods.is_empty(), "the service {service} is not running");
    Ok(pods)
}

/// The pods of a service in any state, or the one with this index.
pub fn replicas(mut pods: Vec<Pod>, service: &str, index: Option<usize>) -> Result<Vec<Pod>> {
    pods.retain(|pod| pod.member() == object_name(service));
    pods.order_by_key(|pod| (pod.is_being_deleted(), pod.name().len(), pod.name().to_owned()));
    if let Some(index @ 1..) = index {
        pods = vec![
            pods.get(index - 1)
                .cloned()
                .with_context(|| format!("the service {service} has no replica {index}"))?,
        ];
    }
    Ok(pods)
}

/// A pod's container in this machine's runtime. `features` and `alternative` complete the refusal anywhere else.
pub async fn local_container(
    machine: &impl Machine,
    pod: &Pod,
    features: &str,
    alternative: &str,
) -> Result<Container> {
    let PodSpec { node_name, runtime_class_name, .. } = pod.spec.clone().unwrap_or_default();
    let runtime = node_name
        .and_then(|node| machine.runtime(&node))
        .with_context(|| format!("{features} {NEEDS_NODE}. {alternative}"))?;
    // A sandboxed container has neither its files nor its processes on the machine. NVIDIA's runtime only wraps runc.
    ensure!(
        runtime_class_name.is_none_or(|class| class == "nvidia"),
        "{features} need the default runtime. {alternative}"
    );

    let id = container_id(pod);
    runtime.container(id.rsplit('/').next().unwrap_or(id)).await
}

impl Exec {
    /// The container's own process, with the changes that the flags ask for.
    fn process(
        &self,
        container: &Container,
        pod: &Pod,
        command: &[String],
        has_terminal: bool,
    ) -> Result<Value> {
        let mut process = container.process.clone();
        process["args"] = json!(command);
        process["terminal"] = json!(has_terminal);
        if let Some(directory) = &self.workdir {
            process["cwd"] = json!(directory);
        }
        if let Some(user) = &self.user {
            let (uid, mut gids) = container.user(user)?;
            let added = pod
                .spec
                .iter()
                .filter_map(|spec| spec.security_context.as_ref()?.supplemental_groups.as_ref());
            gids.extend(added.flatten().filter_map(|gid| u32::try_from(*gid).ok()));
            process["user"] = json!({"uid": uid, "gid": gids[0], "additionalGids": gids});
        }

        let mut variables = client::view::<Option<Vec<String>>>(&process["env"])?.unwrap_or_default();
        let for_terminal = has_terminal.then_some("TERM=xterm");
        for (name, value) in
            for_terminal.into_iter().chain(self.env.iter().map(String::as_str)).filter_map(assignment)
        {
            variables.retain(|variable| variable.split('=').next() != Some(name));
            variables.push(format!("{name}={value}"));
        }
        process["env"] = json!(variables);
        Ok(process)
    }

    /// Returns the command's exit code.
    pub async fn run(&self, machine: &impl Machine, namespace: &Namespace) -> Result<i32> {
        let (service, command) = self.words.split_at(1);
        let command = command.strip_prefix(&["--".to_owned()]).unwrap_or(command);
        let pod = running_pods(namespace, &service[0], self.index).await?.remove(0);
        let has_terminal = !self.no_tty && !self.detach && streams::is_terminal();

        // The API takes nothing but a command.
        if self.user.is_some() || self.workdir.is_some() || !self.env.is_empty() || self.detach {
            let container =
                local_container(machine, &pod, "-u, -e, -w and -d", "Or pass them to run").await?;
            return container.execute(&self.process(&container, &pod, command, has_terminal)?, self.detach);
        }

        let status = streams::exec(namespace, &pod, has_terminal, command).await?;
        if status.status.as_deref() == Some("Success") {
            return Ok(0);
        }
        let mut causes = status.details.and_then(|details| details.causes).into_iter().flatten();
        let exit = causes.find(|cause| cause.reason.as_deref() == Some("ExitCode"));
        exit.and_then(|cause| cause.message?.parse().ok()).context(status.message.unwrap_or_default())
    }
}
