//! `isopod server delete` and `rejoin`, and the list of servers in `isopod status`.

use anyhow::{Context, Result, ensure};
use client::{Api, JsonApi};
use health::impact::{Facts, Impact, Reader};
use k8s_openapi::api::core::v1::Node;
use kube::api::DeleteParams;
use membership::erasure;
use membership::members::{Consequences, PATH, Removal, RemovalCheck, Server};
use terminal::{Consent, Steps, command, print_line};

use crate::cli::installation::Installation;

/// The label of a server's Node.
const SERVER_ROLE: &str = "node-role.kubernetes.io/control-plane";

#[derive(Debug, clap::Subcommand)]
pub enum ServerCommand {
    /// Remove a server, such as a failed one, from a multi-server cluster
    #[command(name = "delete", aliases = ["remove", "rm"])]
    Remove {
        /// Name of the server, as listed by isopod status
        #[arg(value_name = "SERVER")]
        member: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Join the cluster again with a new store, and start. Pods, volumes and images stay; the old store is moved aside
    Rejoin(Consent),
}

pub async fn run(installation: &Installation, command: &ServerCommand) -> Result<()> {
    match command {
        ServerCommand::Remove { member, consent } => remove(installation, member, *consent).await,
        ServerCommand::Rejoin(consent) => super::rejoin::run(installation, *consent).await,
    }
}

fn is_called(server: &Server, name: &str) -> bool {
    server.name == name || server.url == name
}

/// A server that has never started is known by its URL, and has no node.
fn has_node(name: &str) -> bool {
    !name.contains("://")
}

/// `servers` is empty with an external datastore, where only the removal itself finds a wrong name.
fn plan_removal(
    servers: &[Server],
    name: &str,
    impact: &Impact,
    ending: Option<Consequences>,
) -> Result<Steps> {
    let server = servers.iter().find(|server| is_called(server, name));
    ensure!(
        server.is_some() || servers.is_empty(),
        "the server {name} was not found; isopod status lists the servers"
    );
    ensure!(servers.len() != 1, "{name} is the only server, and cannot be removed");

    let state = if server.is_some_and(|server| server.answers) { ", which is running," } else { "" };
    let mut steps = vec![format!("Remove the server {name}{state} from the cluster.")];
    if has_node(name) {
        steps.push(format!("Delete the Node {name}, and with it its pods."));
        steps.extend(describe_volumes(impact, server.is_none_or(|server| server.answers)));
    }
    steps.extend(describe_ending(name, ending));
    Ok(Steps::new(format!("Remove {name}?"), steps))
}

/// The lines of the plan about credentials. `ending` is `None` if the cluster ends none.
fn describe_ending(name: &str, ending: Option<Consequences>) -> Vec<String> {
    let Some(ending) = ending else { return Vec::new() };
    let mut lines = vec![format!(
        "Revoke the kubeconfig and the certificates of {name}. It erases the cluster's keys when it learns of that."
    )];
    if ending.ends_all_kubeconfigs {
        lines.push(
            "Replace the other servers' kubeconfigs too, because an earlier release is involved. Copies of these files \
             stop working; exported kubeconfigs stay valid."
                .into(),
        );
    }
    lines
}

/// The lines of the plan about the volumes that only the server has.
fn describe_volumes(impact: &Impact, may_run: bool) -> Vec<String> {
    let mut lines = Vec::from_iter(impact.unknown.iter().map(|what| format!("Not checked: {what}.")));
    let Some(volumes) = impact.describe_volumes(jiff::Timestamp::now()) else { return lines };

    let remedy = match may_run {
        true => "To keep them in use, first move them with isopod volume move",
        false => {
            "Start the machine and move them with isopod volume move, or restore them with isopod backup restore"
        }
    };
    lines.push(format!(
        "{volumes} Their files stay on its disk, but no other node can run their pods. {remedy}."
    ));
    lines
}

async fn remove(installation: &Installation, name: &str, consent: Consent) -> Result<()> {
    let api = JsonApi::new(installation.client().await?);
    let servers = api.get_as::<Vec<Server>>(PATH).await.context("list the servers")?;
    let reader = Reader::Administrator { client: api.kube().clone(), servers: Some(servers.clone()) };
    let impact = Facts::read(&reader, super::impact::READ_WITHIN).await.impact_of(name);
    let ending = check_removal(&api, name).await?;
    if is_former_server(&api, &servers, name, ending).await? {
        return remove_former(installation, &api, name, &impact, ending, consent).await;
    }
    let plan = plan_removal(&servers, name, &impact, ending)?;

    let act = async || {
        let left = request_removal(&api, name).await?;
        // A server of 0.7.0 leaves the Node to its client.
        if ending.is_none() && has_node(name) {
            let advice = || {
                format!("{name} was removed, but its Node is left: {}", command!("kubectl delete node", name))
            };
            delete_node(api.kube().clone(), name).await.with_context(advice)?;
        }
        Ok(left)
    };
    let check = async |left: &Option<Vec<Server>>| {
        ensure!(
            !left.iter().flatten().any(|server| is_called(server, name)),
            "{name} is still among the servers"
        );
        Ok(())
    };

    match consent.carry_out(&installation.name_for_plan(), &plan, act, check).await? {
        Some(Some(left)) => {
            let names: Vec<&str> = left.iter().map(|server| server.name.as_str()).collect();
            print_line!("removed {name}; servers now: {}", names.join(", "));
        }
        Some(None) => print_line!("removed {name}, and revoked the kubeconfig that this command has used"),
        None => {}
    }
    Ok(())
}

/// Asks what the removal would do. `None` if the cluster knows no such server, or its release ends no credentials.
async fn check_removal(api: &JsonApi, name: &str) -> Result<Option<Consequences>> {
    let body = serde_json::to_value(RemovalCheck { check: name.to_owned() })?;
    match api.request(http::Method::DELETE, PATH, Some(&body)).await {
        Err(error) if matches!(error.code(), Some(400 | 404 | 405)) => Ok(None),
        answer => answer.map(Some).with_context(|| format!("check the removal of the server {name}")),
    }
}

/// Returns the remaining servers, or `None` if the removal has revoked this client's certificate. That is its last step,
/// and closes the connection.
async fn request_removal(api: &JsonApi, name: &str) -> Result<Option<Vec<Server>>> {
    let body = serde_json::to_value(Removal { name: name.to_owned() })?;
    match api.request(http::Method::DELETE, PATH, Some(&body)).await {
        Err(error) if error.code().is_none() && erasure::is_refused(std::slice::from_ref(api)).await => {
            Ok(None)
        }
        answer => answer.map(Some).with_context(|| format!("remove the server {name}")),
    }
}

/// Whether only the Node or the credentials of this server are left, as after `--cluster-reset` or a snapshot's restore.
async fn is_former_server(
    api: &JsonApi,
    servers: &[Server],
    name: &str,
    ending: Option<Consequences>,
) -> Result<bool> {
    if servers.is_empty() || !has_node(name) || servers.iter().any(|server| is_called(server, name)) {
        return Ok(false);
    }

    let node = api.find_object::<Node>(None, name).await.with_context(|| format!("read the Node {name}"))?;
    // An agent may have taken the name since.
    Ok(match node {
        Some(node) => node.metadata.labels.is_some_and(|labels| labels.contains_key(SERVER_ROLE)),
        None => ending.is_some(),
    })
}

/// Deletes the Node of a former server, and ends its credentials.
async fn remove_former(
    installation: &Installation,
    api: &JsonApi,
    name: &str,
    impact: &Impact,
    ending: Option<Consequences>,
    consent: Consent,
) -> Result<()> {
    let mut steps = vec![format!("Delete the Node {name}, and with it its pods. It is no server any more.")];
    steps.extend(describe_volumes(impact, false));
    steps.extend(describe_ending(name, ending));
    let plan = Steps::new(format!("Remove {name}?"), steps);

    let act = async || match ending {
        Some(_) => request_removal(api, name).await.map(drop),
        None => {
            delete_node(api.kube().clone(), name).await.with_context(|| format!("delete the Node {name}"))
        }
    };
    let check = async |(): &()| {
        let node = match api.find_object::<Node>(None, name).await {
            // The servers revoke a certificate only after they have deleted the Node.
            Err(error) if error.code() == Some(401) => None,
            node => node?,
        };
        ensure!(
            node.is_none_or(|node| node.metadata.deletion_timestamp.is_some()),
            "the Node {name} is still there"
        );
        Ok(())
    };

    if consent.carry_out(&installation.name_for_plan(), &plan, act, check).await?.is_some() {
        print_line!("removed {name}");
    }
    Ok(())
}

/// Tries more than once, because the removal of the store's leader fails the writes that are under way.
async fn delete_node(client: kube::Client, name: &str) -> Result<(), kube::Error> {
    let (nodes, mut attempts) = (Api::<Node>::all(client), 1);
    loop {
        match nodes.delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => return Ok(()),
            Err(kube::Error::Api(status)) if status.code == 500 && attempts < 4 => attempts += 1,
            deleted => return deleted.map(drop),
        }
    }
}

/// Lists the servers; empty with an external datastore.
pub async fn list(client: &kube::Client) -> Vec<Server> {
    JsonApi::new(client.clone()).get_as(PATH).await.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    #[test]
    fn the_plan_refuses_an_unknown_and_the_last_server_and_points_out_a_running_one() {
        let servers = ["a", "b"].map(|name| Server { name: name.into(), answers: true, ..Server::default() });

        let impact = &Facts::default().impact_of("a");

        assert!(plan_removal(&servers, "c", impact, None).is_err());
        assert!(plan_removal(&servers[..1], "a", impact, None).is_err());
        assert!(
            terminal::Plan::lines(&plan_removal(&servers, "a", impact, None).unwrap())[0]
                .contains("which is running")
        );
    }

    #[test]
    fn the_plan_names_the_volumes_that_only_the_server_has() {
        let servers = ["a", "b"].map(|name| Server { name: name.into(), answers: true, ..Server::default() });
        let backup = backup::status::VolumeBackup { time: None, remark: None };
        let mut impact = Facts::default().impact_of("a");
        impact.volumes.push(backup::NodeVolume {
            node: "a".into(),
            name: "shop/db".into(),
            host_path: None,
            backup,
        });

        let plan = terminal::Plan::lines(&plan_removal(&servers, "a", &impact, None).unwrap()).concat();
        assert!(
            plan.contains("shop/db (no current backup)") && plan.contains("isopod volume move"),
            "{plan}"
        );
    }

    #[tokio::test]
    async fn a_removed_servers_node_is_deleted_although_the_store_was_between_leaders() {
        for (codes, is_gone) in [(vec![500u16, 500, 404], true), (vec![500; 4], false), (vec![403], false)] {
            let mut codes = codes.into_iter();
            let answer = move |_: http::Request<Body>| {
                let code = codes.next().expect("no further attempt");
                let status = serde_json::json!({"kind": "Status", "status": "Failure", "code": code});
                let body = Body::from(status.to_string().into_bytes());
                std::future::ready(Ok::<_, Infallible>(
                    http::Response::builder().status(code).body(body).unwrap(),
                ))
            };
            let client = kube::Client::new(tower::service_fn(answer), "default");
            assert_eq!(delete_node(client, "a").await.is_ok(), is_gone);
        }
    }
}
