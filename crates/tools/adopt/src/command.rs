//! The dialogue: shows what will happen, asks, and drives the journal.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use terminal::{Consent, Plan as _, Steps, WithoutTerminal, print_line};

use crate::config::{Config, Host, work_dir};
use crate::steps::context::{Context, Facts};
use crate::steps::{Step, machines, moving, store};
use crate::{files, plan};

type Checklist = crate::journal::Checklist<Facts, Step>;

const LOCK: &str = "/run/isopod-adopt.lock";
const WRITES_SHOWN_MAX: usize = 200;
const HOW_TO_GO_ON: &str = "Go on with isopod adopt, or undo the adoption with isopod adopt --revert";

/// Takes the cluster over, or resumes doing so.
pub async fn adopt(config: &Config, host: &dyn Host) -> Result<()> {
    let _lock = lock(config)?;
    let mut journal = match Checklist::open(&config.work_dir())? {
        Some(journal) => {
            ensure!(
                !journal.is_reverting,
                "an undo of the adoption has begun. Finish it with isopod adopt --revert"
            );
            if !journal.remaining().is_empty() && !config.consent.is_json() {
                print_line!("An adoption has begun, and goes on with the settings of its plan.");
            }
            if config.consent.dry_run {
                let steps = journal.remaining().iter().filter_map(|step| step.describe(&journal.facts));
                let rest = Steps::new("Go on?", steps.collect());
                return config.consent.approve(&cluster_name(&journal.facts), &rest).map(drop);
            }
            journal
        }
        None => {
            let plan = plan::make(config, host).await?;
            if !config.consent.approve(&cluster_name(&plan.facts), &plan.proposal())? {
                return Ok(());
            }

            files::create_parent(&config.work_dir())?;
            atomic_file::make_private(&config.work_dir())?;
            data_dir::sync(&config.data_dir)?;
            Checklist::create(&config.work_dir(), plan.facts, plan.steps)?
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
    let journal = Checklist::open(&config.work_dir())?.with_context(|| {
        format!("there is nothing to undo: {} has no adopted cluster", config.data_dir.display())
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

    // A revert that has begun was approved then.
    let consent = Consent { yes: config.consent.yes || journal.is_reverting, ..config.consent };
    if !consent.approve(&cluster_name(&context.facts), &plan_undo(&context, &journal).await?)? {
        return Ok(());
    }
    undo_adoption(&context, journal).await
}

/// Fails while the store or the volumes are on their way. A server would start an empty cluster, or pods without data.
pub fn check_may_start(data_dir: &Path) -> Result<()> {
    // A damaged journal must not keep a cluster down that has run since.
    let has_run = data_dir.join(data_dir::MACHINE).exists();
    let journal = match Checklist::open(&work_dir(data_dir)) {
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
    if config.consent.dry_run {
        return Ok(None);
    }
    let file = File::options().create(true).append(true).mode(0o600).open(LOCK).context(LOCK)?;
    file.try_lock().context("another isopod adopt is running")?;
    Ok(Some(file))
}

fn cluster_name(facts: &Facts) -> String {
    format!("{} on this machine", facts.old.kind)
}

fn print_result(context: &Context<'_>) -> Result<()> {
    let Context { config, facts, .. } = context;
    let kind = facts.old.kind;
    print_line!("\nIsopod has adopted {} from {kind}.", facts.node);
    if facts.old.server.is_some() {
        print_line!("Your kubeconfigs still work, and Isopod's own is {}.", config.kubeconfig.display());
    }
    print_line!("Until {kind} is removed, isopod adopt --revert undoes the adoption.");
    print_command_for_workers(context)
}

fn print_command_for_workers(context: &Context<'_>) -> Result<()> {
    let token = files::read_text(&pki::node_token_file(&context.config.data_dir))?;
    if let Some(text) = machines::instructions(context, false, token.trim()).filter(|_| !token.is_empty()) {
        print_line!("\n{text}");
    }
    Ok(())
}

async fn offer_revert(context: &Context<'_>, mut journal: Checklist, error: anyhow::Error) -> Result<()> {
    let Context { config, facts, .. } = context;
    let is_preparation =
        |step: &Step| matches!(step, Step::ExportImages { .. } | Step::Write { .. } | Step::Copy { .. });
    if journal.begun().iter().all(is_preparation) {
        journal.revert(context).await.with_context(|| format!("clean up after this failure: {error:#}"))?;
        files::remove(&config.work_dir())?;
        return Err(error.context("nothing was stopped"));
    }

    print_line!("\nThe adoption has not finished: {error:#}\n");
    // Pods of this node may be waiting for those of another.
    print_command_for_workers(context)?;

    // --yes approved the adoption, not its revert.
    let revert = plan_undo(context, &journal).await?;
    if config.consent.yes {
        revert.lines().iter().for_each(|line| print_line!("{line}"));
    }
    if config.consent.yes || !matches!(config.consent.approve(&cluster_name(facts), &revert), Ok(true)) {
        bail!("the adoption has not finished. {HOW_TO_GO_ON}");
    }
    undo_adoption(context, journal).await?;
    bail!("the adoption was undone")
}

/// What going back to the old cluster means.
#[derive(serde::Serialize)]
struct Revert {
    to: String,
    losses: Vec<String>,
}

impl terminal::Plan for Revert {
    fn lines(&self) -> Vec<String> {
        self.losses.clone()
    }

    fn question(&self) -> String {
        format!("Undo the adoption, and return to {}?", self.to)
    }

    fn without_terminal(&self) -> WithoutTerminal {
        WithoutTerminal::ReadAnswer
    }
}

async fn plan_undo(context: &Context<'_>, journal: &Checklist) -> Result<Revert> {
    let losses = if journal.is_reverting {
        vec!["An undo of the adoption has begun, and goes on.".into()]
    } else if journal.begun().contains(&Step::Start) {
        losses(context, journal).await?
    } else {
        vec!["Isopod has not run yet, so undoing the adoption loses nothing.".into()]
    };
    Ok(Revert { to: context.facts.old.kind.to_string(), losses })
}

async fn losses(context: &Context<'_>, journal: &Checklist) -> Result<Vec<String>> {
    let facts = &context.facts;
    let mut lines = Vec::new();
    if facts.join.is_some() {
        lines.push("This node works again once the adoption is undone on the first server too. That server lists the writes that are lost.".into());
    } else {
        match store::later_writes(context).await {
            Ok(writes) if writes.is_empty() => {
                lines.push("No object has been changed since the adoption.".into())
            }
            Ok(writes) => {
                lines.push(format!("Undoing the adoption loses these writes to the API ({}):", writes.len()));
                writes.iter().take(WRITES_SHOWN_MAX).for_each(|write| lines.push(format!("  {write}")));
            }
            Err(error) => lines.push(format!(
                "Undoing the adoption loses all later writes, which cannot be listed: {error:#}"
            )),
        }
    }

    lines.push("Volumes keep their present files.".into());
    let mut new_volumes = files::entries(&context.config.data_dir.join("volumes"))?;
    for step in journal.begun() {
        let Step::Move { to, .. } = step else { continue };
        new_volumes.retain(|volume| volume != to);
        if to.starts_with(&facts.volumes_dir) && !files::exists(to)? {
            lines.push(format!(
                "  {} is gone. To have it in the old cluster, first restore it: see isopod trash list",
                to.display()
            ));
        }
    }
    for volume in new_volumes.iter().filter(|volume| !files::name(volume).starts_with('.')) {
        lines.push(format!("  {} is new, and stays there without its claim", volume.display()));
    }

    if !facts.others.is_empty() {
        lines.push("First run isopod adopt --revert on each machine that has followed.".into());
    }
    Ok(lines)
}

async fn undo_adoption(context: &Context<'_>, mut journal: Checklist) -> Result<()> {
    let Context { config, facts, .. } = context;
    journal.revert(context).await.context("the undo has not finished; run isopod adopt --revert again")?;

    let kept = config.data_dir.join(data_dir::unused_name(&config.data_dir, "reverted"));
    moving::rename(&config.work_dir(), &kept).with_context(|| format!("create {}", kept.display()))?;
    print_line!("\n{} has this machine again. Isopod's state is kept in {}.", facts.old.kind, kept.display());
    Ok(())
}
