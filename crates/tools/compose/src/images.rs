//! Gets a project's images onto its node, and reads what they declare.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use api::value::Read;
use serde_json::{Value, json};

use crate::engine::Engine;
use crate::machine::Runtime;
use crate::model::{Image, texts};
use crate::names::image_of;
use crate::source::Source;

#[derive(Debug, clap::Args)]
pub struct Refresh {
    /// Build images even if the node has them
    #[arg(long)]
    pub build: bool,
    /// Pull images even if the node has them
    #[arg(long)]
    pub pull: bool,
}

/// How many services lie below this one. A build may start from the image of any of them.
fn depth(project: &Value, service: &Value, limit: usize) -> usize {
    let Some(limit) = limit.checked_sub(1) else { return 0 };
    let contexts = service.entries("build.additional_contexts");
    let bases = contexts.filter_map(|(_, context)| context.as_str()?.strip_prefix("service:"));
    let others = bases.chain(service.entries("depends_on").map(|(name, _)| name.as_str()));
    others.map(|other| 1 + depth(project, &project["services"][other], limit)).max().unwrap_or(0)
}

pub async fn provide(
    runtime: &impl Runtime,
    source: &Source,
    project: &Value,
    refresh: &Refresh,
) -> Result<()> {
    let mut services: Vec<_> = project.entries("services").collect();
    let count = services.len();
    services.sort_by_cached_key(|(_, service)| (!service.has("build"), depth(project, service, count)));

    runtime.provide_helper().await?;
    let mut done = Vec::new();
    for (name, service) in services {
        let image = image_of(project, name, service);
        if done.contains(&image) {
            continue;
        }

        let policy = service.text("pull_policy");
        let providing = async {
            let is_present = runtime.inspect(&image).await?.is_some();
            if service.has("build") {
                if !is_present || refresh.build || policy == "build" {
                    Engine::find()?.build(source, project, &service["build"], &image)?;
                    ensure!(runtime.load(&image).await?, "the builder did not keep the image");
                }
                return Ok(());
            }

            // Docker's copy comes before the registry's: it is the version that wrote the project's data.
            let must_pull = policy == "always" || refresh.pull && policy != "never";
            if !must_pull
                && (is_present || runtime.load(&image).await? && runtime.inspect(&image).await?.is_some())
            {
                return Ok(());
            }
            ensure!(policy != "never", "the node lacks it, and pull_policy is never");
            eprintln!("pulling {image}");
            runtime.pull(&image).await
        };
        providing.await.with_context(|| format!("service {name}: image {image}"))?;
        done.extend([image, service.text("image").to_owned()]);
    }
    Ok(())
}

/// Those of the project's images that the node has.
pub async fn inspect(runtime: &impl Runtime, project: &Value) -> Result<BTreeMap<String, Image>> {
    let mut images = BTreeMap::new();
    for (name, service) in project.entries("services") {
        let reference = image_of(project, name, service);
        let Some((id, config)) = runtime.inspect(&reference).await? else { continue };
        let image = images.entry(reference.clone()).or_insert_with(|| describe(id, &config));

        let accounts = service.text("user").split_terminator(':').chain(texts(&service["group_add"]));
        let names: Vec<&str> =
            accounts.filter(|name| *name != "root" && name.parse::<u32>().is_err()).collect();
        if !names.is_empty() {
            let [users, groups] =
                runtime.accounts(&reference).await.with_context(|| format!("service {name}: user"))?;
            image.users.extend(numbers(&users, &names));
            image.groups.extend(numbers(&groups, &names));
        }
    }
    Ok(images)
}

fn numbers(table: &str, names: &[&str]) -> Vec<(String, u32)> {
    let entry = |line: &str| {
        let mut fields = line.split(':');
        let name = fields.next().filter(|name| names.contains(name))?;
        Some((name.to_owned(), fields.nth(1)?.parse().ok()?))
    };
    table.lines().rev().filter_map(entry).collect()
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
    let keys = |field: &str| config.entries(field).map(|(key, _)| key.clone()).collect();
    let check = &config["Healthcheck"];
    let duration = |field: &str| check[field].as_u64().map(|nanoseconds| format!("{nanoseconds}ns"));
    let healthcheck = check.has("Test").then(|| {
        json!({"test": check["Test"], "retries": check["Retries"], "interval": duration("Interval"),
            "timeout": duration("Timeout"), "start_period": duration("StartPeriod"),
            "start_interval": duration("StartInterval")})
    });

    Image {
        id,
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

    fn workload(image: &Value, mut service: Value) -> Value {
        let mut facts = Facts::default();
        facts.settings.images.insert("app".into(), describe("1".into(), image));
        service["image"] = json!("app");
        let project = json!({"name": "shop", "services": {"a": service}});
        crate::convert::convert(&project, &facts).units.remove(0).workload
    }

    #[test]
    fn the_images_own_stop_signal_needs_no_hook() {
        for (own, wanted, has_hook) in
            [("", "SIGTERM", false), ("2", "int", false), ("", "SIGINT", true), ("SIGQUIT", "SIGTERM", true)]
        {
            let workload = workload(&json!({"config": {"StopSignal": own}}), json!({"stop_signal": wanted}));
            assert_eq!(workload.to_string().contains("preStop"), has_hook, "{own} {wanted}");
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
                workload(&image, json!({"command": words(command)}))["kind"],
                kind,
                "{default}: {command}"
            );
        }
    }
}
