//! `isopod applications`.

use anyhow::{Context as _, Result};
use application::verdict::{Depth, Observation, Port, Reply, Scope};
use application::versions::{Checks, ImageVersion, Versions};
use application::{Address, Application, ObjectRef};
use client::JsonApi;
use serde::Serialize;
use terminal::{Output, note, table};

use crate::cli::installation::Installation;

/// How many versions, addresses or volumes a cell names.
const LISTED_MAX: usize = 2;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// The namespace [default: all, or the kubeconfig's if you may not list them]
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Item<'a> {
    #[serde(flatten)]
    application: &'a Application,
    /// As in the table, such as `Answers`.
    status: String,
    /// A sentence for each reason why it does not answer.
    faults: Vec<&'a str>,
    /// The URLs of the pages that could not be requested.
    unchecked_pages: &'a [String],
    front_pages: Vec<FrontPage<'a>>,
    versions: Versions,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FrontPage<'a> {
    workload: &'a ObjectRef,
    pod: &'a str,
    port: u16,
    url: &'a str,
    is_routed: bool,
    was_requested: bool,
    status: Option<u16>,
}

fn front_page(port: &Port) -> Option<FrontPage<'_>> {
    Some(FrontPage {
        workload: &port.workload,
        pod: &port.pod,
        port: port.number,
        url: port.url.as_deref().filter(|_| port.is_published)?,
        is_routed: port.is_routed,
        was_requested: port.reply != Reply::Unknown,
        status: port.status(),
    })
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let api = JsonApi::new(installation.client().await?);
    let observation = observe(&api, flags.namespace.as_deref()).await.context("list the applications")?;
    let listing = &observation.listing;
    let checks = Checks::read(&api, listing.namespace.as_deref()).await.unwrap_or_else(|error| {
        note!("isopod: warning: waiting updates are not marked: {error}");
        Checks::default()
    });

    let items = Vec::from_iter(observation.verdicts().map(|(application, verdict)| Item {
        application,
        status: verdict.state.to_string(),
        faults: verdict.faults.iter().map(|fault| fault.text.as_str()).collect(),
        unchecked_pages: &verdict.unchecked_pages,
        front_pages: verdict.ports.iter().filter_map(front_page).collect(),
        versions: checks.versions_of(application),
    }));
    flags.output.print_list(&items, || {
        if items.is_empty() {
            return "found no applications".into();
        }
        let header =
            ["NAMESPACE", "NAME", "DEPLOYER", "STATUS", "ADDRESSES", "DATA", "VERSIONS"].map(String::from);
        table([header].into_iter().chain(items.iter().map(row)))
    })?;

    let waiting = items.iter().map(|item| &item.versions).filter(|versions| versions.is_waiting);
    if let Some(time) = waiting.filter_map(|versions| versions.checked_at).min() {
        let time = time.to_zoned(history::command::local_zone()).strftime("%Y-%m-%d %H:%M");
        let command = application::advice::isopod("update");
        note!("isopod: the versions after -> were waiting at {time}. To see what to do, run: {command}");
    }

    let without_faults = items.iter().filter(|item| item.faults.is_empty());
    let unchecked: Vec<String> = without_faults.flat_map(|item| item.unchecked_pages).cloned().collect();
    if !unchecked.is_empty() {
        note!("isopod: these pages could not be requested, and may be failing: {}", abridged(unchecked));
    }

    for deployer in listing.applications.iter().filter_map(|application| application.deployer.as_ref()) {
        if let Some(error) = deployer.error() {
            note!("isopod: {deployer} reports: {}", terminal::printable(error));
        }
    }
    for unread in &listing.unread {
        note!(
            "isopod: warning: the list may be incomplete: cannot read {}: {}",
            unread.resource,
            unread.reason
        );
    }
    Ok(())
}

async fn observe(api: &JsonApi, namespace: Option<&str>) -> Result<Observation, client::ApiError> {
    let scope =
        Scope { absent_nodes: health::down_nodes(api.kube()).await, ..Scope::new(namespace, Depth::Pages) };
    match Observation::make(api, &scope).await {
        Err(error) if namespace.is_none() && error.code() == Some(403) => {
            let own = api.kube().default_namespace();
            note!("isopod: you may not list all namespaces, so this is only {own}");
            Observation::make(api, &Scope { namespace: Some(own.to_owned()), ..scope }).await
        }
        answer => answer,
    }
}

fn row(Item { application, status, versions, .. }: &Item<'_>) -> [String; 7] {
    let deployer = application.deployer.as_ref();
    [
        application.namespace.clone(),
        application.name.clone(),
        deployer.map_or("-", |deployer| deployer.title()).to_owned(),
        status.clone(),
        abridged(application.addresses.iter().map(Address::describe).collect()),
        abridged(application.data.iter().map(|data| data.name.clone()).collect()),
        versions_cell(versions),
    ]
}

/// Such as `ghost 6.7.1 -> 6.7.4 or 7.0.1, mysql 8.4`. The images for which something waits come first.
fn versions_cell(versions: &Versions) -> String {
    let (waiting, others): (Vec<&ImageVersion>, Vec<_>) =
        versions.images.iter().partition(|image| !image.waiting().is_empty());

    let waiting = waiting.into_iter().map(|image| {
        let version = image.version.as_ref().map(|version| format!(" {version}")).unwrap_or_default();
        format!("{}{version} -> {}", image.program(), image.waiting().join(" or "))
    });
    let others = others
        .into_iter()
        .filter_map(|image| Some(format!("{} {}", image.program(), image.version.as_ref()?)));
    terminal::printable(&abridged(waiting.chain(others).collect()))
}

/// The claims of one template have one name, and follow each other.
fn abridged(mut items: Vec<String>) -> String {
    items.dedup();
    match items.len() {
        0 => "-".into(),
        count if count <= LISTED_MAX => items.join(", "),
        count => format!("{} and {} more", items[..LISTED_MAX].join(", "), count - LISTED_MAX),
    }
}
