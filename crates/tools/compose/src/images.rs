//! Gets a project's images onto its node, and reads what they declare.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use api::value::Read;
use erased::Sort;
use image_transfer::NodeImages;
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::file::{Build, Project, Service};
use crate::machine::{NEEDS_NODE, Runtime};
use crate::model::{Image, Launch, Settings};
use crate::node_images::Images;
use crate::pins;
use crate::selection::Services;
use crate::source::Source;

#[derive(Debug, clap::Args)]
pub struct Refresh {
    /// Build images even if the node has them
    #[arg(long)]
    pub build: bool,
    /// Build no image
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// When to pull images: policy follows each service's pull_policy, and --pull alone means always
    #[arg(long, value_enum, value_name = "WHEN", num_args = 0..=1, default_value = "policy", default_missing_value = "always")]
    pub pull: PullPolicy,
}

impl Refresh {
    /// The service's `pull_policy`, as the flags change it.
    fn policy<'a>(&self, service: &'a Service) -> &'a str {
        match (self.pull, service.pull_policy.as_str()) {
            (PullPolicy::Policy, own) | (_, own @ ("never" | "build")) => own,
            (PullPolicy::Always, _) => "always",
            (PullPolicy::Missing, _) => "missing",
            (PullPolicy::Never, _) => "never",
        }
    }

    fn builds(&self, service: &Service) -> bool {
        service.build.is_some() && !self.no_build
    }

    /// Whether a flag demands a new image for the service.
    pub fn is_asked_for(&self, service: &Service) -> bool {
        match self.builds(service) {
            true => self.build,
            false => self.pull == PullPolicy::Always && self.policy(service) == "always",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PullPolicy {
    Policy,
    Always,
    Missing,
    Never,
}

pub fn references(project: &Project) -> BTreeSet<String> {
    project.services.keys().map(|name| project.image_of(name)).collect()
}

/// How many services lie below this one. A build may start from the image of any of them.
fn depth(project: &Project, service: &Service, limit: usize) -> usize {
    let Some(limit) = limit.checked_sub(1) else { return 0 };
    let contexts = service.build.iter().flat_map(|build| build.additional_contexts.values());
    let bases = contexts.filter_map(|context| context.strip_prefix("service:"));
    let others =
        bases.chain(service.depends_on.keys().map(String::as_str)).map(|name| project.services.get(name));
    others.map(|other| 1 + other.map_or(0, |other| depth(project, other, limit))).max().unwrap_or(0)
}

pub fn in_build_order<'a>(project: &'a Project, chosen: &Services) -> Vec<(&'a String, &'a Service)> {
    let count = project.services.len();
    let mut services: Vec<_> = project.services.iter().filter(|(name, _)| chosen.contains(*name)).collect();
    services.order_by_key(|(_, service)| (service.build.is_none(), depth(project, service, count)));
    services
}

pub async fn build(
    runtime: &impl Runtime,
    source: &Source,
    project: &Project,
    build: &Build,
    image: &str,
) -> Result<()> {
    Engine::find()?.build(source, project, build, image)?;
    ensure!(runtime.load(image).await?, "the builder did not keep the image");
    Ok(())
}

/// After a restore or a move, a node has an image only under its pin, if at all. Without its first name, `up` would
/// fetch or build another version for the same data.
async fn restore_name(
    images: &Images<'_, impl Runtime>,
    image: &str,
    pinned: &str,
    may_pull: bool,
) -> Result<()> {
    if may_pull && pinned.contains('@') && !images.has(pinned).await? {
        images
            .pull(pinned)
            .await
            .context("pull the version that the service ran; --pull takes the newest")?;
    }
    match images.on_node.id(pinned).await? {
        Some(id) => images.on_node.tag(&id, image).await,
        None => Ok(()),
    }
}

/// Whether `settings` describe and pin each image of `part`, and no new image is demanded.
pub fn need_no_node(part: &Project, refresh: &Refresh, settings: &Settings) -> bool {
    part.services.iter().all(|(name, service)| {
        let image = part.image_of(name);
        let is_pinned = settings.pins.contains_key(&image) || pins::is_pin(&image);
        let is_renewed =
            refresh.is_asked_for(service) || matches!(refresh.policy(service), "always" | "build");
        settings.images.contains_key(&image) && is_pinned && !is_renewed
    })
}

/// For a dry run: a sentence for each image that [`provide`] would fetch or build.
pub async fn pending(on_node: &NodeImages, part: &Project, refresh: &Refresh) -> Result<Vec<String>> {
    let mut steps = Vec::new();
    for (name, service) in &part.services {
        let image = part.image_of(name);
        let (verb, is_renewed) = match refresh.builds(service) {
            true => ("Build", refresh.build || refresh.policy(service) == "build"),
            false => ("Fetch", refresh.policy(service) == "always"),
        };

        if on_node.id(&image).await?.is_none() {
            steps.push(format!("{verb} the image {image} for {name}."));
        } else if is_renewed {
            steps.push(format!("{verb} the image {image} again, and update {name} if the image is new."));
        }
    }
    Ok(steps)
}

/// Gets the images of the `chosen` services onto the node.
pub async fn provide(
    images: &Images<'_, impl Runtime>,
    source: &Source,
    project: &Project,
    chosen: &Services,
    refresh: &Refresh,
    settings: &Settings,
) -> Result<()> {
    if let Some(runtime) = images.runtime {
        runtime.provide_helper().await?;
    }

    let mut done = Vec::new();
    for (name, service) in in_build_order(project, chosen) {
        let image = project.image_of(name);
        if done.contains(&image) {
            continue;
        }

        let policy = refresh.policy(service);
        let providing = async {
            if let Some(pinned) = settings.pins.get(&image)
                && !images.has(&image).await?
            {
                restore_name(images, &image, pinned, !matches!(policy, "always" | "never")).await?;
            }

            let is_present = images.has(&image).await?;
            if let Some(recipe) = service.build.as_ref().filter(|_| refresh.builds(service)) {
                if !is_present || refresh.build || policy == "build" {
                    let runtime = images.runtime.with_context(|| format!("builds {NEEDS_NODE}"))?;
                    build(runtime, source, project, recipe, &image).await?;
                }
                return Ok(());
            }

            // Docker's copy comes before the registry's: it is the version that wrote the project's data.
            if policy != "always" && (is_present || load(images, &image).await?) {
                return Ok(());
            }
            ensure!(!service.image.is_empty(), "the node lacks it, and --no-build is set");
            ensure!(policy != "never", "the node lacks it, and the pull policy is never");
            images.pull(&image).await?;
            ensure!(images.has(&image).await?, "the node does not list it after the pull");
            Ok(())
        };
        providing.await.with_context(|| format!("service {name}: image {image}"))?;
        done.extend([image, service.image.clone()]);
    }
    Ok(())
}

/// Copies an image from this machine's Docker or Podman, if the node is here too. Returns whether the node has it then.
async fn load(images: &Images<'_, impl Runtime>, image: &str) -> Result<bool> {
    let Some(runtime) = images.runtime else { return Ok(false) };
    Ok(runtime.load(image).await? && images.has(image).await?)
}

/// Updates `images` with those of the project's images that the node has.
pub async fn inspect(
    on_node: &NodeImages,
    project: &Project,
    images: &mut BTreeMap<String, Image>,
) -> Result<()> {
    for (name, service) in &project.services {
        let reference = project.image_of(name);
        let Some(id) = on_node.id(&reference).await? else { continue };
        let config = on_node.configuration(&id).await;
        let config = config.with_context(|| format!("read the configuration of {reference}"))?;

        let image = images.entry(reference.clone()).or_default();
        let earlier = std::mem::replace(image, describe(id, &config));
        // Other services may run the same image as other users.
        if earlier.id == image.id {
            image.users = earlier.users;
            image.groups = earlier.groups;
        }

        let (user, group) = service.user.split_once(':').unwrap_or((&service.user, ""));
        let groups: Vec<&str> = service.group_add.iter().map(|group| &*group.0).chain([group]).collect();
        if needs_lookup(user, &image.users) || groups.iter().any(|group| needs_lookup(group, &image.groups)) {
            let accounts =
                on_node.accounts(&image.id).await.with_context(|| format!("service {name}: user"))?;
            image.users.extend(numbers(&accounts.users, &[user]));
            image.groups.extend(numbers(&accounts.groups, &groups));
        }
    }
    Ok(())
}

/// Whether the number of a user or group is neither obvious nor `known`.
fn needs_lookup(name: &str, known: &BTreeMap<String, u32>) -> bool {
    !matches!(name, "" | "root") && name.parse::<u32>().is_err() && !known.contains_key(name)
}

/// The first entry of a name counts, so it comes last.
fn numbers(table: &str, names: &[&str]) -> Vec<(String, u32)> {
    let wanted = crate::container::accounts(table).rev().filter(|(name, ..)| names.contains(name));
    wanted.map(|(name, number, _)| (name.to_owned(), number)).collect()
}

/// A script is often built on the image of its database: `FROM mongo`, then `CMD mongoimport`.
fn inherits_ports(history: &[Value]) -> bool {
    let steps = history.iter().rev().map(|step| step.text("created_by"));
    // Builders other than BuildKit put a shell's command line before the instruction.
    let instructions = steps.filter_map(|step| step.rsplit("#(nop)").next()?.split_whitespace().next());
    instructions.take_while(|word| *word != "EXPOSE").filter(|word| *word == "CMD").count() > 1
}

fn describe(id: String, image: &Value) -> Image {
    let config = &image["config"];
    let texts = |field: &str| config.list(field).iter().filter_map(Value::as_str);
    let keys = |field: &str| config.entries(field).map(|(key, _)| key.clone()).collect();
    let check = &config["Healthcheck"];
    let duration = |field: &str| check[field].as_u64().map(|nanoseconds| format!("{nanoseconds}ns"));
    let healthcheck = check.has("Test").then(|| {
        json!({"test": check["Test"], "retries": check["Retries"], "interval": duration("Interval"),
            "timeout": duration("Timeout"), "start_period": duration("StartPeriod"),
            "start_interval": duration("StartInterval")})
    });

    let launch = Launch {
        entrypoint: texts("Entrypoint").map(String::from).collect(),
        command: texts("Cmd").map(String::from).collect(),
        preload: texts("Env")
            .find_map(|variable| variable.strip_prefix("LD_PRELOAD="))
            .unwrap_or_default()
            .into(),
    };

    Image {
        id,
        launch: Some(launch),
        program: match config.list("Cmd") {
            [Value::String(only)] => only.clone(),
            _ => String::new(),
        },
        inherits_ports: inherits_ports(image.list("history")),
        stop_signal: config.text("StopSignal").to_owned(),
        volumes: keys("Volumes"),
        ports: keys("ExposedPorts"),
        healthcheck: healthcheck.unwrap_or_default(),
        ..Image::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Facts;
    use crate::testing;

    fn workload(image: &Value, mut service: Value) -> crate::object::Object {
        let mut facts = Facts::default();
        facts.settings.images.insert("app".into(), describe("1".into(), image));
        service["image"] = json!("app");
        let project = testing::project(json!({"name": "shop", "services": {"a": service}}));
        crate::convert::convert(&project, &facts).units.remove(0).manifest
    }

    #[test]
    fn only_images_that_an_earlier_up_has_pinned_need_no_node() {
        let settings =
            testing::typed(json!({"images": {"pinned": {}, "loose": {}}, "pins": {"pinned": "pinned@a"}}));
        let refresh = Refresh { build: false, no_build: false, pull: PullPolicy::Policy };

        for (service, is_enough) in [
            (json!({"image": "pinned"}), true),
            (json!({"image": "pinned", "pull_policy": "always"}), false),
            (json!({"image": "loose"}), false),
            (json!({"image": "new"}), false),
        ] {
            let project = testing::project(json!({"services": {"db": service}}));
            assert_eq!(need_no_node(&project, &refresh, &settings), is_enough, "{service}");
        }
    }

    #[test]
    fn the_images_own_stop_signal_needs_no_hook() {
        for (own, wanted, has_hook) in
            [("", "SIGTERM", false), ("2", "int", false), ("", "SIGINT", true), ("SIGQUIT", "SIGTERM", true)]
        {
            let workload = workload(&json!({"config": {"StopSignal": own}}), json!({"stop_signal": wanted}));
            assert_eq!(workload.body.to_string().contains("preStop"), has_hook, "{own} {wanted}");
        }
    }

    #[test]
    fn a_script_in_the_image_of_a_server_runs_once() {
        let words = |line: &str| json!(line.split_whitespace().collect::<Vec<_>>());
        for (default, history, command, kind) in [
            ("postgres", "CMD a,EXPOSE 1,CMD b", "", "Deployment"),
            ("postgres", "", "postgres -c a=b", "Deployment"),
            ("redis-server", "", "redis-server /etc/redis.conf", "Deployment"),
            ("npm start", "", "npm run seed", "Job"),
            ("flask run", "", "flask --app shop db upgrade", "Job"),
            ("/app", "", "/app migrate", "Job"),
            ("/bin/sh", "", "/bin/sh -c seed", "Job"),
            ("mongoimport", "EXPOSE 1,CMD a,/bin/sh -c #(nop)  CMD b", "", "Job"),
        ] {
            let history: Value = history.split(',').map(|step| json!({"created_by": step})).collect();
            let config = json!({"Cmd": words(default), "ExposedPorts": {"1/tcp": {}}});
            let image = json!({"config": config, "history": history});
            assert_eq!(
                workload(&image, json!({"command": words(command)})).kind,
                kind,
                "{default}: {command}"
            );
        }
    }
}
