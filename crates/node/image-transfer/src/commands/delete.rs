//! `images delete`, and the deletions of `--keep`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use erased::Sort;
use image_name::ImageName;
use serde::Serialize;
use terminal::{Consent, Plan, print_line};

use super::Cluster;
use super::link::Link;
use super::load::{describe, listed, several_at_once};
use super::workloads::{self, Users};
use crate::image::{Binding, full_name};
use crate::protocol::{Call, Edit, Inventory, STALL_LIMIT};

#[derive(Default, Serialize)]
pub(super) struct Deletions {
    images: Vec<Deletion>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Deletion {
    name: String,
    nodes: Vec<String>,
    used_by: BTreeSet<String>,
}

impl Plan for Deletions {
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for Deletion { name, nodes, used_by } in &self.images {
            let place = if nodes.is_empty() {
                "the list of loaded images".to_owned()
            } else {
                terminal::names(nodes)
            };
            lines.push(format!("  - Delete {name} from {place}."));
            lines.extend(
                used_by.iter().map(|user| format!("    {user} uses it, and will need it from a registry.")),
            );
        }
        lines
    }

    fn question(&self) -> String {
        "Delete these images?".into()
    }

    fn is_empty(&self) -> bool {
        self.images.is_empty()
    }
}

impl Cluster {
    /// Deletes names from all nodes, and an image with its last name. An unknown name stops it before any change.
    pub async fn delete(&self, names: &[String], consent: &Consent) -> Result<()> {
        let names = names.iter().map(|name| full_name(name)).collect::<Result<_>>()?;
        self.warn_of_left_out("; it keeps its images");

        let plan = self.plan(names, &self.users().await?)?;
        if consent.approve(&self.name, &plan)? {
            self.carry_out(&plan).await?;
        }
        Ok(())
    }

    /// What `--keep` deletes once the images are `loaded`.
    pub(super) async fn plan_older(&self, loaded: &[&str], keep: usize) -> Result<Deletions> {
        let mut older = older_tags(&self.bindings, loaded, keep);
        if older.is_empty() {
            return Ok(Deletions::default());
        }

        let users = self.users().await?;
        older.retain(|name| !users.contains_key(name) && !self.is_sandbox_image(name));
        self.plan(older, &users)
    }

    /// Spares the images that a workload has come to name since the plan was made.
    pub(super) async fn delete_unused(&self, mut plan: Deletions) -> Result<()> {
        if plan.is_empty() {
            return Ok(());
        }

        let users = self.users().await?;
        plan.images.retain(|image| !users.contains_key(&image.name));
        self.carry_out(&plan).await
    }

    async fn users(&self) -> Result<Users> {
        match &self.api {
            Some(api) => workloads::users(api).await.context("find out which images are in use"),
            None => Ok(Users::new()),
        }
    }

    fn is_sandbox_image(&self, name: &str) -> bool {
        self.nodes.iter().any(|(_, inventory)| inventory.sandbox_image == name)
    }

    fn plan(&self, names: BTreeSet<String>, users: &Users) -> Result<Deletions> {
        let present = self.images();
        let mut images = Vec::new();
        for name in names {
            ensure!(!self.is_sandbox_image(&name), "{name} is not removed: no pod can start without it");
            let listed = present.get(name.as_str());
            let listed =
                listed.with_context(|| format!("there is no image {name}. See isopod images list"))?;
            let nodes = listed.nodes.iter().map(|node| node.name.to_owned()).collect();
            images.push(Deletion { used_by: users.get(&name).cloned().unwrap_or_default(), nodes, name });
        }
        Ok(Deletions { images })
    }

    async fn carry_out(&self, plan: &Deletions) -> Result<()> {
        for Deletion { name, .. } in &plan.images {
            // First, or a node would fetch it again.
            self.edit(Edit::Unbind(name.clone())).await?;
        }

        let outcomes = several_at_once(self.nodes.iter().map(|(link, _)| delete_from(link, plan))).await;
        let failures: Vec<String> = (self.nodes.iter().zip(outcomes))
            .filter_map(|((link, _), outcome)| Some(describe(link, &outcome.err()?)))
            .collect();
        ensure!(failures.is_empty(), "images are left on these nodes:{}", listed(&failures));

        plan.images.iter().for_each(|image| print_line!("removed {}", image.name));
        Ok(())
    }
}

/// Deletes the plan's images from one node, and checks that they are gone. Continues after an image that fails.
async fn delete_from(link: &Link, plan: &Deletions) -> Result<()> {
    let mut outcome = Ok(());
    for Deletion { name, .. } in &plan.images {
        let removed = link.ask::<()>(&Call::Remove(name.clone()), STALL_LIMIT).await;
        outcome = outcome.and(removed.with_context(|| format!("delete {name}")));
    }
    outcome?;

    let inventory: Inventory =
        link.ask(&Call::List, STALL_LIMIT).await.context("check that the images are gone")?;
    for name in inventory.images.iter().flat_map(|image| &image.names) {
        ensure!(plan.images.iter().all(|image| image.name != *name), "it still has {name}");
    }
    Ok(())
}

/// The tags beyond the newest `keep` in each repository of those that were just `loaded`, which all stay.
fn older_tags(earlier: &[Binding], loaded: &[&str], keep: usize) -> BTreeSet<String> {
    let mut earlier =
        Vec::from_iter(earlier.iter().filter(|binding| !loaded.contains(&binding.image.name.as_str())));
    earlier.order_by_key(|binding| std::cmp::Reverse(binding.loaded_at));

    let mut older = BTreeSet::new();
    for own in loaded.iter().map(|name| ImageName::new(name).repository()) {
        let new = loaded.iter().filter(|name| ImageName::new(name).repository() == own).count();
        let tags = earlier
            .iter()
            .map(|binding| &binding.image.name)
            .filter(|name| ImageName::new(name).repository() == own);
        older.extend(tags.skip(keep.saturating_sub(new)).cloned());
    }
    older
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::link::Way;
    use crate::image::Image;

    #[tokio::test]
    async fn a_node_that_fails_keeps_no_image_on_the_others() {
        let empty = r#"{"architecture": "", "runtime": "", "sandboxImage": "", "images": []}"#;
        let (sender, removals) = std::sync::mpsc::channel();
        let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
            let sender = sender.clone();
            async move {
                let is_broken = request.uri().path().contains("/broken/");
                let call = serde_json::from_slice(&request.into_body().collect_bytes().await.unwrap());
                let (code, body) = match call.unwrap() {
                    _ if is_broken => (500, "the disk has failed"),
                    Call::Remove(name) => sender.send(name).map(|()| (200, "null")).unwrap(),
                    _ => (200, empty),
                };
                http::Response::builder()
                    .status(code)
                    .body(kube::client::Body::from(body.as_bytes().to_vec()))
            }
        });
        let api = client::JsonApi::new(kube::Client::new(service, "default"));
        let answers = ["broken", "working"].map(|node| {
            (Ok(serde_json::from_str(empty).unwrap()), Link { node: node.into(), way: Way::Api(api.clone()) })
        });
        let cluster = Cluster::of_answers("test".into(), None, Vec::new(), answers.into()).unwrap();

        let deletion =
            |name: &str| Deletion { name: name.into(), nodes: Vec::new(), used_by: BTreeSet::new() };
        let error =
            cluster.carry_out(&Deletions { images: ["a:1", "b:1"].map(deletion).into() }).await.unwrap_err();
        assert!(error.to_string().contains("broken: delete a:1"), "{error}");
        assert_eq!(removals.try_iter().collect::<Vec<_>>(), ["a:1", "b:1"]);
    }

    #[test]
    fn keep_spares_the_newest_tags_and_other_repositories() {
        let earlier = [("web:c", 1), ("web:a", 3), ("web:b", 2), ("web/db:1", 0), ("web:new", 0)].map(
            |(name, second)| Binding {
                image: Image { name: name.into(), variants: Vec::new() },
                loaded_at: jiff::Timestamp::from_second(second).unwrap(),
            },
        );
        let older = |keep| Vec::from_iter(older_tags(&earlier, &["web:new"], keep));

        assert_eq!(older(1), ["web:a", "web:b", "web:c"]);
        assert_eq!(older(3), ["web:c"]);
        assert!(older(4).is_empty());
    }
}
