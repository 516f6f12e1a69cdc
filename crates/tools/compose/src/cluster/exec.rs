//! Runs a command in a service's container.

use anyhow::{Context, Result, ensure};
use api::value::Read;
use serde_json::{Value, json};

use super::namespace::Namespace;
use super::state::{container_status, is_running};
use super::streams;
use crate::container::Container;
use crate::machine::{Machine, NEEDS_NODE, Runtime};
use crate::model::texts;
use crate::names::{SERVICE_LABEL, label, name_of, object_name};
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
pub async fn running_pods(namespace: &Namespace, service: &str, index: Option<usize>) -> Result<Vec<Value>> {
    let mut pods = replicas(namespace.pods(&[]).await?, service, index)?;
    pods.retain(is_running);
    ensure!(!pods.is_empty(), "the service {service} is not running");
    Ok(pods)
}

/// The pods of a service in any state, or the one with this index.
pub fn replicas(mut pods: Vec<Value>, service: &str, index: Option<usize>) -> Result<Vec<Value>> {
    pods.retain(|pod| label(pod, SERVICE_LABEL) == object_name(service));
    pods.sort_by_key(|pod| {
        (pod.has("metadata.deletionTimestamp"), name_of(pod).len(), name_of(pod).to_owned())
    });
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
    pod: &Value,
    features: &str,
    alternative: &str,
) -> Result<Container> {
    let runtime = machine
        .runtime(pod.text("spec.nodeName"))
        .with_context(|| format!("{features} {NEEDS_NODE}. {alternative}"))?;
    // A sandboxed container has neither its files nor its processes on the machine. NVIDIA's runtime only wraps runc.
    ensure!(
        !pod.has("spec.runtimeClassName") || pod.text("spec.runtimeClassName") == "nvidia",
        "{features} need the default runtime. {alternative}"
    );

    let id = container_status(pod).text("containerID");
    runtime.container(id.rsplit('/').next().unwrap_or(id)).await
}

impl Exec {
    /// The container's own process, with the changes that the flags ask for.
    fn process(
        &self,
        container: &Container,
        pod: &Value,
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
            let mut user = container.user(user)?;
            user["additionalGids"] = json!(
                [user.list("additionalGids"), pod.list("spec.securityContext.supplementalGroups")].concat()
            );
            process["user"] = user;
        }

        let mut variables: Vec<String> = texts(&process["env"]).map(String::from).collect();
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
        if status["status"] == "Success" {
            return Ok(0);
        }
        let cause = status.list("details.causes").iter().find(|cause| cause["reason"] == "ExitCode");
        cause
            .and_then(|cause| cause.text("message").parse().ok())
            .with_context(|| status.text("message").to_owned())
    }
}
