//! `isopod template`: saves test clusters, and moves templates between machines.

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use local_cluster::rootless::is_rootless;
use local_cluster::template::{self, Notes, Template};
use local_cluster::{DownOptions, PodStop, Start};
use node::readiness::client_of;
use serde::Serialize;
use terminal::{Consent, Output, Steps, command, note, print_line};

use super::{Existing, runtimes};
use crate::cli::installation::Installation;
use crate::cli::{caller, node_check};
use crate::settings::{Flags, Settings};

/// The flags that make a cluster write outside itself, which all of its forks would do too.
const ACTING_OUTSIDE: [&str; 9] = [
    "backup-repository",
    "backup-second-repository",
    "etcd-s3",
    "etcd-snapshot-dir",
    "default-local-storage-path",
    "datastore-endpoint",
    "notify-url",
    "notify-heartbeat-url",
    "acme-email",
];
/// The flags that are about one cluster's place on its host.
const NOT_INHERITED: [&str; 11] = [
    "nodes",
    "servers",
    "node-name",
    "publish",
    "mount",
    "registry-port",
    "write-kubeconfig",
    "write-kubeconfig-mode",
    "cgroup-root",
    "load-balancer-pool",
    "api-vip",
];

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Save a test cluster with its objects, images and volumes; a running one is stopped meanwhile
    Create {
        template: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the templates of this machine
    #[command(alias = "ls")]
    List(Output),
    /// Delete a template; its files stay until its last fork is purged
    #[command(alias = "rm")]
    Delete {
        template: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Write a template to one file, which holds the cluster's keys and Secrets
    Export {
        template: String,
        /// A tar archive; a name that ends in .gz, .xz or .zst compresses it
        file: PathBuf,
    },
    /// Add the template in a file to those of this machine
    Import {
        file: PathBuf,
        /// Its name here [default: the one it was created with]
        template: Option<String>,
    },
}

pub async fn run(
    settings: &Settings,
    cluster: impl FnOnce() -> Result<Installation>,
    command: Command,
) -> Result<()> {
    let selectors = ["name", "data-dir", "run-dir", "write-kubeconfig", "config", "kubeconfig", "context"];
    if let Some(flag) = selectors.iter().find(|flag| settings.is_on_command_line(flag)) {
        ensure!(
            matches!(command, Command::Create { .. }),
            "templates belong to the machine, not to a cluster: omit --{flag}"
        );
    }

    match command {
        Command::Create { template, consent } => create(&cluster()?, &template, consent).await,
        Command::List(output) => list(&output),
        Command::Delete { template, consent } => delete(&template, consent),
        Command::Export { template, file } => {
            Template::named(&template)?.export(&file)?;
            caller::hand_over(&file)?;
            print_line!("wrote {} ({})", file.display(), terminal::size(file.metadata()?.len()));
            Ok(())
        }
        Command::Import { file, template } => {
            template.as_deref().map(template::check_name).transpose()?;
            let named = import(&file, template);
            template::delete_unused()?;
            print_line!("added the template {}", named?);
            Ok(())
        }
    }
}

async fn create(installation: &Installation, name: &str, consent: Consent) -> Result<()> {
    template::check_name(name)?;
    let refusal = "Only one from isopod up --nodes can be a template, because a copy of production would act on production";
    let cluster = Existing::find(installation, refusal)?;
    template::check_source(&cluster.plan)?;
    let notes = Notes {
        flags: inherited(&cluster.settings.configured())?,
        mounts: cluster.flags.mount.iter().filter_map(|mount| Some(mount.0.as_ref()?.to_string())).collect(),
        unready_pods: Vec::new(),
    };

    let is_running = cluster.plan.running_nodes() > 0;
    let is_replaced = template::id_of(name)?.is_some();
    let steps = [
        is_running.then(|| {
            "Stop the cluster and its pods. They keep their files, but not what they have only in memory."
                .to_owned()
        }),
        Some(format!("Save its objects, images and volumes as the template {name}.")),
        is_replaced.then(|| "Delete the earlier template of that name. Its forks keep working.".to_owned()),
        is_running.then(|| "Start the cluster again.".to_owned()),
    ];
    let steps = Steps::new(format!("Create the template {name}?"), steps.into_iter().flatten().collect());
    if !consent.approve(&installation.name_for_plan(), &steps)? {
        return Ok(());
    }

    if !is_running {
        return save(&cluster, name, notes);
    }
    let kubeconfig = &cluster.flags.write_kubeconfig;
    let notes = Notes { unready_pods: unready_pods(installation).await?, ..notes };
    local_cluster::down(&cluster.plan, kubeconfig, DownOptions { purge: false, pods: PodStop::KeepingFiles })
        .await?;
    let saved = save(&cluster, name, notes.clone());

    let restarted = async {
        let plan = cluster.start(Start::All).await?;
        node_check::pods::await_ready(&client_of(kubeconfig).await?, &runtimes(&plan), &notes.unready_pods)
            .await
    };
    saved.and(
        restarted
            .await
            .context("the template is saved, but its cluster did not come back, and a fork may not either"),
    )
}

/// The flags that forks take from a cluster with the `configured` ones. Fails if forks would act outside themselves.
fn inherited(configured: &Flags) -> Result<Flags> {
    let is_set =
        |values: &[String]| values.iter().any(|value| !["", "none", "false"].contains(&value.as_str()));
    if let Some(flag) =
        ACTING_OUTSIDE.iter().find(|flag| configured.get(**flag).is_some_and(|values| is_set(values)))
    {
        bail!(
            "this cluster has --{flag}, so each of its forks would write to the same place. Create one without that flag"
        );
    }
    ensure!(
        super::output_dirs(configured).is_empty(),
        "this cluster writes its audit log to the host, as each of its forks would. Pass that flag to the forks instead"
    );

    let mut flags = configured.clone();
    flags.retain(|flag, _| !NOT_INHERITED.contains(&flag.as_str()));
    Ok(flags)
}

/// The UIDs of the pods that are not Ready, of which the user is warned.
async fn unready_pods(installation: &Installation) -> Result<Vec<String>> {
    let unready = node_check::pods::unready(&installation.client().await?).await?;
    if !unready.is_empty() {
        let names = terminal::names(unready.values());
        note!("isopod: warning: forks will not wait for the pods that are not Ready now: {names}");
    }
    Ok(unready.into_keys().collect())
}

fn save(cluster: &Existing, name: &str, notes: Notes) -> Result<()> {
    let saved = Template::create(&cluster.plan, name, notes).and_then(|template| template.give_name(name));
    template::delete_unused()?;
    saved.context("save the template")?;

    print_line!(
        "saved the template {name}. Start a fork with: {}",
        command!("isopod up --name NAME --from", name)
    );
    Ok(())
}

/// Returns the name that the template has got.
fn import(file: &std::path::Path, name: Option<String>) -> Result<String> {
    let template = Template::import(file)?;
    let name = name.unwrap_or_else(|| template.description.name.clone());
    ensure!(
        template::id_of(&name)?.is_none_or(|id| id == template.description.id),
        "another template is called {name}. Give this one another name, or run {}",
        command!("isopod template delete", name)
    );

    template.give_name(&name)?;
    Ok(name)
}

fn delete(name: &str, consent: Consent) -> Result<()> {
    let id = template::id_of(name)?.with_context(|| format!("there is no template {name}"))?;
    let mut steps = vec![format!("Delete the template {name}.")];
    if let forks @ 1.. = forks_of(&id)? {
        steps.push(format!(
            "Keep its files for {}, until the last is purged.",
            terminal::count(forks, "fork")
        ));
    }

    if consent.approve(
        "none; templates belong to the machine",
        &Steps::new(format!("Delete the template {name}?"), steps),
    )? {
        template::delete(name)?;
        print_line!("deleted the template {name}");
    }
    Ok(())
}

fn forks_of(id: &str) -> Result<usize> {
    Ok(local_cluster::list::all()?.iter().filter(|plan| plan.template.as_deref() == Some(id)).count())
}

#[derive(Serialize)]
struct Row {
    name: String,
    created: jiff::Timestamp,
    release: String,
    nodes: u8,
    forks: usize,
}

fn list(output: &Output) -> Result<()> {
    let mut rows = Vec::new();
    for name in template::names()? {
        let description = Template::named(&name)?.description;
        let forks = forks_of(&description.id)?;
        rows.push(Row {
            name,
            created: description.created,
            release: description.release,
            nodes: description.nodes,
            forks,
        });
    }

    let of_root = if is_rootless() { template::names_of_system().unwrap_or_default() } else { Vec::new() };
    if !of_root.is_empty() {
        note!("isopod: these templates are root's, and need sudo: {}", terminal::names(&of_root));
    }

    output.print_list(&rows, || {
        if rows.is_empty() {
            return format!(
                "{} no template",
                if of_root.is_empty() { "this machine has" } else { "you have" }
            );
        }
        let head = ["NAME", "CREATED", "RELEASE", "NODES", "FORKS"].map(str::to_owned);
        let cells = rows.iter().map(|Row { name, created, release, nodes, forks }| {
            [name.clone(), created.to_string(), release.clone(), nodes.to_string(), forks.to_string()]
        });
        terminal::table([head].into_iter().chain(cells))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::pairs;

    #[test]
    fn a_fork_inherits_how_the_cluster_behaves_but_not_its_place_on_the_host() {
        let configured = pairs("disable=ingress publish=80 mount=/srv write-kubeconfig=/k etcd-s3=false");
        assert_eq!(inherited(&configured).unwrap(), pairs("disable=ingress etcd-s3=false"));
    }

    #[test]
    fn a_cluster_that_writes_outside_itself_is_no_template() {
        for flags in
            ["backup-repository=s3:host/b", "notify-url=https://a.test", "audit-log-path=/logs/audit.log"]
        {
            assert!(
                inherited(&pairs(flags)).unwrap_err().to_string().contains("each of its forks"),
                "{flags}"
            );
        }
    }
}
