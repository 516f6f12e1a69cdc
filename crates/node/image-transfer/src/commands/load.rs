//! `images load` and `import`.

use anyhow::{Result, anyhow, ensure};
use serde::Serialize;
use terminal::{Consent, Plan, count, note, print_line, size};

use super::delete::Deletions;
use super::link::Link;
use super::{Cluster, NODES_AT_ONCE, NODES_SHOWN, at_once, shorten, workloads};
use crate::archive::Archive;
use crate::image::{Image, Variant};
use crate::protocol::{Call, Edit, Inventory, Stored, UNPACK_LIMIT};
use crate::runtime::CONTAINERD;

type Target<'a> = (&'a Link, &'a Variant);

#[derive(Serialize)]
struct Loading<'a> {
    images: Vec<Loaded<'a>>,
    deletions: Deletions,
}

#[derive(Serialize)]
struct Loaded<'a> {
    name: &'a str,
    nodes: Vec<&'a str>,
    /// Whether the cluster has an image of this name.
    replaces: bool,
}

impl Plan for Loading<'_> {
    fn lines(&self) -> Vec<String> {
        let loads = self.images.iter().map(|image| {
            let verb = if image.replaces { "Replace" } else { "Add" };
            format!("  - {verb} {} on {}.", image.name, count(image.nodes.len(), "node"))
        });
        loads.chain(self.deletions.lines()).collect()
    }
}

impl Cluster {
    /// Gives all nodes the images. With `keep`, only so many loaded tags of each repository stay, and those in use.
    pub async fn load(&self, archives: &[Archive], keep: Option<usize>, consent: Consent) -> Result<()> {
        ensure!(
            keep.is_none() || self.api.is_some(),
            "--keep needs the API server, to see which images are in use"
        );
        let mut planned = Vec::new();
        for archive in archives {
            for image in &archive.images {
                planned.push((archive, image, self.targets(image)?));
            }
        }
        self.edit(Edit::Nothing).await?;

        let present = self.images();
        let images = Vec::from_iter(planned.iter().map(|(_, image, targets)| Loaded {
            name: &image.name,
            nodes: targets.iter().map(|(link, _)| link.node.as_str()).collect(),
            replaces: present.contains_key(image.name.as_str()),
        }));
        let deletions = match keep {
            Some(keep) => {
                self.plan_older(&Vec::from_iter(images.iter().map(|image| image.name)), keep).await?
            }
            None => Deletions::default(),
        };
        let plan = Loading { images, deletions };

        self.warn_of_left_out(if self.api.is_some() {
            "; it gets the image when a pod needs it"
        } else {
            ""
        });
        // A new build under the same name is what the user asks for, so only deletions need an answer.
        let consent = Consent { yes: consent.yes || plan.deletions.is_empty(), ..consent };
        if !consent.approve(&self.name, &plan)? {
            return Ok(());
        }

        let mut failures = Vec::new();
        for (archive, image, targets) in &planned {
            match self.distribute(archive, &image.name, targets).await {
                Ok(ids) => {
                    print_line!("imported {}", image.name);
                    self.advise(&image.name, &ids).await;
                }
                Err(error) => failures.push(error),
            }
        }
        if let Some(last) = failures.pop() {
            failures.iter().for_each(|error| note!("error: {error:#}"));
            return Err(last);
        }

        self.delete_unused(plan.deletions).await
    }

    /// The nodes that can run the image. Fails if there is none.
    fn targets<'a>(&'a self, image: &'a Image) -> Result<Vec<Target<'a>>> {
        let mut targets = Vec::new();
        let mut unfit = Vec::new();
        for (link, inventory) in &self.nodes {
            match variant_for(image, inventory) {
                Ok(variant) => targets.push((link, variant)),
                Err(error) => unfit.push(describe(link, &error)),
            }
        }

        ensure!(!targets.is_empty(), "no node can take {}:{}", image.name, listed(&unfit));
        if !unfit.is_empty() {
            note!("warning: these nodes do not get {}:{}", image.name, listed(&unfit));
        }
        Ok(targets)
    }

    /// Returns the IDs by which the statuses of pods may name the image.
    async fn distribute(&self, archive: &Archive, name: &str, targets: &[Target<'_>]) -> Result<Vec<String>> {
        note!("sending {name} to {}", count(targets.len(), "node"));
        let sending = targets.iter().map(|(link, variant)| link.send(archive, name, variant));
        let mut failures = Vec::new();
        let mut reached = Vec::new();
        let mut variants = Vec::new();
        let mut needed = 0;
        for (&(link, variant), sent) in targets.iter().zip(several_at_once(sending).await) {
            match sent {
                Ok(bytes) => {
                    let total = variant.blobs().map(|blob| blob.size).sum();
                    if targets.len() <= NODES_SHOWN {
                        note!("  {}: needed {} of {}", link.node, size(bytes), size(total));
                    }
                    needed += bytes;
                    reached.push((link, variant));
                    if !variants.contains(variant) {
                        variants.push(variant.clone());
                    }
                }
                Err(error) => failures.push(describe(link, &error)),
            }
        }
        ensure!(!reached.is_empty(), "no node has taken {name}:{}", listed(&failures));
        if targets.len() > NODES_SHOWN {
            note!("  {} needed {} in all", count(reached.len(), "node"), size(needed));
        }

        // Only now, so that a name never means an image that no node has.
        self.edit(Edit::Bind(Image { name: name.to_owned(), variants })).await?;

        let confirm = Call::Confirm(name.to_owned());
        let confirming = reached.iter().map(|(link, _)| link.ask::<Stored>(&confirm, UNPACK_LIMIT));
        let mut ids = Vec::new();
        for ((link, variant), stored) in reached.iter().zip(several_at_once(confirming).await) {
            match stored {
                Ok(stored) if stored.id == variant.id() => {
                    ids.extend(stored.names.into_iter().chain([stored.id]))
                }
                Ok(_) => {
                    failures.push(describe(link, &anyhow!("another image has taken the name meanwhile")))
                }
                Err(error) => failures.push(describe(link, &error)),
            }
        }
        ensure!(
            failures.is_empty(),
            "{name} is loaded, but pods cannot use it on these nodes yet:{}",
            listed(&failures)
        );
        Ok(ids)
    }

    async fn advise(&self, name: &str, ids: &[String]) {
        let Some(api) = &self.api else {
            if name.ends_with(":latest") {
                note!(
                    "note: a pod pulls an image with the tag latest from a registry, unless it has imagePullPolicy: IfNotPresent"
                );
            }
            return;
        };

        match workloads::outdated(api, name, ids).await {
            Ok(outdated) if outdated.is_empty() => {}
            Ok(outdated) => {
                note!(
                    "These still run the earlier image of that name. Restart them, as with kubectl rollout restart:"
                );
                outdated.iter().for_each(|workload| note!("  {workload}"));
            }
            Err(error) => note!("warning: cannot tell whether pods still run an earlier {name}: {error:#}"),
        }
    }
}

fn variant_for<'a>(image: &'a Image, node: &Inventory) -> Result<&'a Variant> {
    ensure!(
        node.runtime == CONTAINERD,
        "{} cannot import image archives through its API; copy them into its storage with its own tools, such as \
         skopeo copy docker-archive:FILE containers-storage:NAME",
        node.runtime
    );
    image.variant(&node.architecture)
}

pub(super) fn describe(link: &Link, error: &anyhow::Error) -> String {
    format!("\n  {}: {error:#}", link.node)
}

/// Joins the lines of [`describe`].
pub(super) fn listed(failures: &[String]) -> String {
    shorten(failures.to_vec(), |more| format!("\n  and {more}")).concat()
}

pub(super) async fn several_at_once<F: Future>(work: impl Iterator<Item = F>) -> Vec<F::Output> {
    at_once(NODES_AT_ONCE, work).await
}
