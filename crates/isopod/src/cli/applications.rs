//! `isopod applications`.

use anyhow::{Context as _, Result};
use application::front_pages::{self, FrontPage};
use application::{Address, Application, Objects, Readiness};
use client::JsonApi;
use serde::Serialize;
use terminal::{Output, note, table};

use crate::cli::installation::Installation;

/// How many addresses or volumes a cell names.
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
    front_pages: Vec<&'a FrontPage>,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let api = JsonApi::new(installation.client().await?);
    let objects = read(&api, flags.namespace.as_deref()).await.context("list the applications")?;
    let listing = application::derive(&objects);
    let pages = front_pages::request(api.kube(), &objects, &listing, "isopod-applications").await;

    let items = Vec::from_iter(listing.applications.iter().map(|application| Item {
        application,
        front_pages: pages.iter().filter(|page| application.contains(&page.workload)).collect(),
    }));
    flags.output.print_list(&items, || {
        if items.is_empty() {
            return "found no applications".into();
        }
        let header = ["NAMESPACE", "NAME", "DEPLOYER", "STATUS", "ADDRESSES", "DATA"].map(String::from);
        table([header].into_iter().chain(items.iter().map(row)))
    })?;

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

async fn read(api: &JsonApi, namespace: Option<&str>) -> Result<Objects, client::ApiError> {
    match Objects::read(api, namespace).await {
        Err(error) if namespace.is_none() && error.code() == Some(403) => {
            let own = api.kube().default_namespace();
            note!("isopod: you may not list all namespaces, so this is only {own}");
            Objects::read(api, Some(own)).await
        }
        answer => answer,
    }
}

fn row(Item { application, front_pages }: &Item<'_>) -> [String; 6] {
    let deployer = application.deployer.as_ref();
    let status = match application.readiness() {
        _ if deployer.is_some_and(|deployer| deployer.error().is_some()) => "Deployer failed".into(),
        Readiness::Failed => "Failed".into(),
        Readiness::NotReady => "Not ready".into(),
        Readiness::Ready => describe_answers(front_pages),
        Readiness::Stopped => "Stopped".into(),
        Readiness::Completed => "Completed".into(),
    };

    [
        application.namespace.clone(),
        application.name.clone(),
        deployer.map_or("-", |deployer| deployer.title()).to_owned(),
        status,
        abridged(application.addresses.iter().map(Address::describe).collect()),
        abridged(application.data.iter().map(|data| data.name.clone()).collect()),
    ]
}

/// The status of an application whose pods are ready: the worst that its front pages have shown, and no more.
fn describe_answers(pages: &[&FrontPage]) -> String {
    let is_silent = pages.iter().any(|page| page.is_routed && page.was_requested && page.status.is_none());

    match pages.iter().filter_map(|page| page.status).max() {
        Some(status @ 500..) => format!("Fails with {status}"),
        _ if is_silent => "No answer".into(),
        Some(status @ 400..) => format!("Answers {status}"),
        Some(_) => "Answers".into(),
        None => "Running".into(),
    }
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

#[cfg(test)]
mod tests {
    use application::ObjectRef;

    use super::*;

    #[test]
    fn the_status_claims_no_more_than_was_checked() {
        let page = |is_routed, was_requested, status| FrontPage {
            workload: ObjectRef::new("Deployment", "shop", "web"),
            pod: "web-0".into(),
            port: 80,
            url: "http://shop.example/".into(),
            is_routed,
            was_requested,
            status,
        };
        let answer = |status| page(true, true, Some(status));

        for (pages, expected) in [
            (vec![], "Running"),
            (vec![page(true, false, None)], "Running"),
            (vec![page(false, true, None)], "Running"),
            (vec![answer(200), page(true, true, None)], "No answer"),
            (vec![answer(302)], "Answers"),
            (vec![answer(404)], "Answers 404"),
            (vec![answer(200), answer(500)], "Fails with 500"),
        ] {
            assert_eq!(describe_answers(&Vec::from_iter(&pages)), expected, "{pages:?}");
        }
    }
}
