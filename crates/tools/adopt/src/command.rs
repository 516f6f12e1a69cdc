//! The dialogue: shows what will happen, asks, and drives the journal.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use crate::config::{Config, Host, work_dir};
use crate::steps::context::{Context, Facts};
use crate::steps::{Step, machines, moving, store};
use crate::{files, plan};

type Journal = crate::journal::Journal<Facts, Step>;

const LOCK: &str = "/run/isopod-adopt.lock";
const WRITES_SHOWN_MAX: usize = 200;
const HOW_TO_GO_ON: &str = "Go on with isopod adopt, or go back with isopod adopt --revert";

/// Takes the cluster over, or resumes doing so.
pub async fn adopt(config: &Config, host: &dyn Host) -> Result<()> {
    let _lock = lock(config)?;
    let mut journal = match Journal::open(&config.work_dir())? {
        Some(journal) => {
            ensure!(!journal.is_reverting, "a revert has begun. Finish it with isopod adopt --revert");
            if !journal.remaining().is_empty() {
                host.print("An adoption has begun, and goes on with the settings of its plan.");
            }
            if config.dry_run && !journal.remaining().is_empty() {
                let steps = journal.remaining().iter().filter_map(|step| step.describe(&journal.facts));
                steps.for_each(|text| host.print(&format!("  - {text}")));
                return Ok(());
            }
            journal
        }
        None => {
            let plan = plan::make(config, host).await?;
            plan.print();
            ensure!(
                plan.settings.refusals.is_empty(),
                "the cluster cannot be adopted as it is. Nothing was changed"
            );
            if config.dry_run {
                host.print("The cluster can be adopted. Nothing was changed.");
                return Ok(());
            }

            confirm(config, host, "Every container on this machine restarts once. Take the cluster over?")?;
            files::create_parent(&config.work_dir())?;
            kubelet::files::make_private(&config.work_dir())?;
            data_dir::sync(&config.data_dir)?;
            Journal::create(&config.work_dir(), plan.facts, plan.steps)?
        }
    };

    let context = Context { config, host, facts: journal.facts.clone() };
    match journal.advance(&context).await {
        Ok(()) => print_result(&context),
        Err(error) => offer_revert(&context, journal, error).await,
    }
}

/// Gives the machine back to the old cluster, or resumes doing so.
pub async fn revert(config: &Config, host: &dyn Host) -> Result<()> {
    let _lock = lock(config)?;
    let journal = Journal::open(&config.work_dir())?.with_context(|| {
        format!("there is nothing to revert: {} has no adopted cluster", config.data_dir.display())
    })?;
    let context = Context { config, host, facts: journal.facts.clone() };

    let old = &context.facts.old;
    let state = old.state();
    ensure!(
        state.is_file() || !files::entries(state)?.is_empty(),
        "{} is missing or empty, so {} has nothing to start from. Nothing was changed",
        state.display(),
        old.kind
    );

    if !journal.is_reverting {
        print_losses(&context, &journal).await?;
    }
    if config.dry_run {
        return Ok(());
    }
    if !journal.is_reverting {
        confirm(config, host, &format!("Go back to {}?", old.kind))?;
    }
    go_back(&context, journal).await
}

/// Fails while the store or the volumes are on their way. A server would start an empty cluster, or pods without data.
pub fn check_may_start(data_dir: &Path) -> Result<()> {
    // A damaged journal must not keep a cluster down that has run since.
    let has_run = data_dir.join(data_dir::MACHINE).exists();
    let journal = match Journal::open(&work_dir(data_dir)) {
        Err(_) if has_run || !work_dir(data_dir).exists() => None,
        journal => journal?,
    };
    let is_under_way =
        journal.is_some_and(|journal| journal.is_reverting || !journal.begun().contains(&Step::Start));
    ensure!(!is_under_way, "an adoption is under way in {}. {HOW_TO_GO_ON}", data_dir.display());
    Ok(())
}

fn lock(config: &Config) -> Result<Option<File>> {
    use std::os::unix::fs::OpenOptionsExt;

    ensure!(
        nix::unistd::geteuid().is_root(),
        "the old cluster's files are root's. Run the command with sudo"
    );
    if config.dry_run {
        return Ok(None);
    }
    let file = File::options().create(true).append(true).mode(0o600).open(LOCK).context(LOCK)?;
    file.try_lock().context("another isopod adopt is running")?;
    Ok(Some(file))
}

fn confirm(config: &Config, host: &dyn Host, question: &str) -> Result<()> {
    ensure!(config.yes || host.confirm(question)?, "nothing was changed. Answer y, or pass --yes");
    Ok(())
}

fn print_result(context: &Context<'_>) -> Result<()> {
    let Context { config, host, facts } = context;
    let kind = facts.old.kind;
    host.print(&format!("\nIsopod has adopted {} from {kind}.", facts.node));
    if facts.old.server.is_some() {
        host.print(&format!(
            "Your kubeconfigs still work, and Isopod's own is {}.",
            config.kubeconfig.display()
        ));
    }
    host.print(&format!("Until {kind} is removed, isopod adopt --revert goes back."));
    print_command_for_workers(context)
}

fn print_command_for_workers(context: &Context<'_>) -> Result<()> {
    let token = files::read_text(&pki::node_token_file(&context.config.data_dir))?;
    if let Some(text) = machines::instructions(context, false, token.trim()).filter(|_| !token.is_empty()) {
        context.host.print(&format!("\n{text}"));
    }
    Ok(())
}

async fn offer_revert(context: &Context<'_>, mut journal: Journal, error: anyhow::Error) -> Result<()> {
    let Context { config, host, facts } = context;
    let is_preparation =
        |step: &Step| matches!(step, Step::ExportImages { .. } | Step::Write { .. } | Step::Copy { .. });
    if journal.begun().iter().all(is_preparation) {
        journal.revert(context).await.with_context(|| format!("clean up after this failure: {error:#}"))?;
        files::remove(&config.work_dir())?;
        return Err(error.context("nothing was stopped"));
    }

    host.print(&format!("\nThe adoption has not finished: {error:#}\n"));
    // Pods of this node may be waiting for those of another.
    print_command_for_workers(context)?;
    print_losses(context, &journal).await?;
    if config.yes || !host.confirm(&format!("Go back to {}?", facts.old.kind))? {
        bail!("the adoption has not finished. {HOW_TO_GO_ON}");
    }
    go_back(context, journal).await?;
    bail!("the adoption was reverted")
}

async fn print_losses(context: &Context<'_>, journal: &Journal) -> Result<()> {
    let Context { host, facts, .. } = context;
    if !journal.begun().contains(&Step::Start) {
        host.print("Isopod has not run yet, so going back loses nothing.");
        return Ok(());
    }

    if facts.join.is_some() {
        host.print("This node works again once the first server has gone back too, which lists the writes that are lost.");
    } else {
        match store::later_writes(context).await {
            Ok(writes) if writes.is_empty() => host.print("No object has been changed since the adoption."),
            Ok(writes) => {
                host.print(&format!("Going back loses these writes to the API ({}):", writes.len()));
                writes.iter().take(WRITES_SHOWN_MAX).for_each(|write| host.print(&format!("  {write}")));
            }
            Err(error) => {
                host.print(&format!("Going back loses all later writes, which cannot be listed: {error:#}"))
            }
        }
    }

    host.print("Volumes keep their present files.");
    let mut new_volumes = files::entries(&context.config.data_dir.join("volumes"))?;
    for step in journal.begun() {
        let Step::Move { to, .. } = step else { continue };
        new_volumes.retain(|volume| volume != to);
        if to.starts_with(&facts.volumes_dir) && !files::exists(to)? {
            host.print(&format!(
                "  {} is gone. To take it back, first restore it: see isopod trash list",
                to.display()
            ));
        }
    }
    for volume in new_volumes.iter().filter(|volume| !files::name(volume).starts_with('.')) {
        host.print(&format!("  {} is new, and stays there without its claim", volume.display()));
    }

    if !facts.others.is_empty() {
        host.print("First run isopod adopt --revert on each machine that has followed.");
    }
    Ok(())
}

async fn go_back(context: &Context<'_>, mut journal: Journal) -> Result<()> {
    let Context { config, host, facts } = context;
    journal.revert(context).await.context("the revert has not finished; run isopod adopt --revert again")?;

    let kept = config.data_dir.join(data_dir::unused_name(&config.data_dir, "reverted"));
    moving::rename(&config.work_dir(), &kept).with_context(|| format!("create {}", kept.display()))?;
    host.print(&format!(
        "\n{} has this machine again. Isopod's state is kept in {}.",
        facts.old.kind,
        kept.display()
    ));
    Ok(())
}
