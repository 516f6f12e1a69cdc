//! `isopod status`: reports what is running, from the run directory and the API.

mod broken;
mod cluster;
mod control_plane;
mod this_machine;

use std::fmt::Display;
use std::path::{Path, PathBuf};

use admin_api::Request;
use anyhow::{Result, anyhow};
use k8s_openapi::api::core::v1::Node;
use serde::Serialize;
use terminal::{Output, print_line};

use self::cluster::Cluster;
use self::control_plane::ControlPlane;
use self::this_machine::ThisMachine;
use crate::cli::installation::Installation;
use crate::cli::remote;

/// The output of `-o json`. After an error, it has the parts that were known by then.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    server: Option<ThisMachine>,
    api_server: Option<ControlPlane>,
    #[serde(flatten)]
    cluster: Option<Cluster>,
    kubeconfig: Option<PathBuf>,
    error: Option<String>,
}

pub async fn run(installation: &Installation, output: Output) -> Result<()> {
    let kubeconfig = installation.kubeconfig_path();
    let request = Request::Status { json: output.is_json() };
    if remote::ask_unless_local(installation, &request).await?.is_none() {
        print(installation, output, Some(&kubeconfig)).await?;
    }

    if !output.is_json() {
        print_section("kubeconfig", [kubeconfig.display()]);
    }
    Ok(())
}

/// Prints the status as this machine sees it. `kubeconfig` is the user's, unless the user is elsewhere.
pub async fn print(installation: &Installation, output: Output, kubeconfig: Option<&Path>) -> Result<()> {
    let mut status = Status { kubeconfig: kubeconfig.map(Path::to_owned), ..Status::default() };
    let outcome = status.gather(installation, !output.is_json()).await;

    status.error = outcome.as_ref().err().map(|error| format!("{error:#}"));
    output.print(&status, String::new)?;
    outcome
}

impl Status {
    /// Text is printed as soon as a part is known, because the next part may take long to fail.
    async fn gather(&mut self, installation: &Installation, prints_text: bool) -> Result<()> {
        let local = installation.local()?;
        let flags = installation.readable_server_flags()?;
        let machine = self.server.insert(ThisMachine::read(local.first(), flags.node_name().ok()));
        if prints_text {
            machine.print();
        }

        let config = if local.is_worker() {
            read_config(&installation.kubeconfig_path()).await?
        } else {
            installation.kube_config().await?
        };
        let control_plane = self.api_server.insert(ControlPlane::read(&config, machine.rehearsal).await?);
        if prints_text {
            control_plane.print();
        }

        let cluster =
            self.cluster.insert(Cluster::read(local, &flags, config, machine, control_plane).await?);
        if prints_text {
            cluster.print();
        }
        Ok(())
    }
}

async fn read_config(path: &Path) -> Result<kube::Config> {
    let kubeconfig = client::kubeconfig::read(path).map_err(|error| {
        anyhow!("{error}. Is the cluster up (isopod up), and are you allowed to read it?")
    })?;
    Ok(client::kubeconfig::config(kubeconfig).await?)
}

pub fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Prints the first line beside the label, and the others below it.
fn print_section(label: &str, lines: impl IntoIterator<Item = impl Display>) {
    let mut lines = lines.into_iter();
    if let Some(first) = lines.next() {
        print_line!("{label:<12}{first}");
    }
    print_details(lines);
}

fn print_details(lines: impl IntoIterator<Item = impl Display>) {
    lines.into_iter().for_each(|line| print_line!("              {line}"));
}
