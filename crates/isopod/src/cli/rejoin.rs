//! `isopod server rejoin`: gives a server a new, empty store that it fills from the others.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use data_dir::{Marker, Stage};
use host::{process, unit};
use membership::{join, life};
use terminal::{Consent, Steps, command, print_line};

use crate::cli::installation::Installation;
use crate::settings::secret_flags;

const SERVER_ENDS_WITHIN: Duration = Duration::from_secs(40);

/// `source` is the server that admits this one, unless a join has begun already.
fn plan(source: Option<&str>, is_running: bool) -> Steps {
    let steps = [
        is_running.then(|| "Stop this server. Its pods keep running.".to_owned()),
        source.map(|server| format!("Move its store aside, and fill a new one from {server}.")),
        Some("Start it as a member of that cluster.".to_owned()),
    ];
    Steps::new("Rejoin?", steps.into_iter().flatten().collect())
}

pub async fn run(installation: &Installation, consent: Consent) -> Result<()> {
    installation.local()?.refuse_agent()?;
    let machine = installation.local()?.first();
    let parts = installation.server()?;
    let data_dir = &machine.data_dir;
    let given = installation.settings().given();

    // This finishes the moves of an interrupted command, which was approved then.
    if !consent.dry_run && Marker::read(data_dir).is_ok() {
        life::resume(data_dir)?;
    }
    let marker = life::marker_to_rejoin(data_dir)?;
    ensure!(
        life::has_had_others(&marker) || parts.has_external_datastore(),
        "{} does not belong to a multi-server cluster. A new server joins with isopod up --server",
        data_dir.display()
    );
    // After a restore, the servers that this one knows may still be those of the old cluster.
    let known = if given.contains_key("server") { &[][..] } else { &marker.peers };
    let inherits = installation.settings().left_to_cluster();
    let config = membership::Config { inherits, ..parts.membership()? };
    let source = match join::find_willing(&config, known).await {
        Ok(server) => Some(server),
        // The quorum may depend on the new store of a rejoin that was interrupted.
        Err(error) if marker.stage == Some(Stage::Joining) => {
            terminal::note!("continuing the join that has begun, because a new one is refused: {error:#}");
            None
        }
        Err(error) if join::is_unanswered(&error) && !parts.has_external_datastore() => bail!(
            "nothing was changed, because no other server answers: {error:#}. Start them, or name one that runs with \
             --server. {}",
            life::NEW_NETWORK
        ),
        Err(error) if marker.stage == Some(Stage::Member) && machine.process().is_none() => {
            bail!(
                "nothing was changed: {error:#}. If an interrupted rejoin has filled this server's store, continue with isopod up"
            )
        }
        Err(error) => return Err(error.context("nothing was changed")),
    };

    let plan = plan(source.as_deref(), machine.process().is_some());
    if !consent.approve(&installation.name_for_plan(), &plan)? {
        return Ok(());
    }

    if let Some(server) = source {
        life::rejoin(data_dir, server)?;
    }
    if let Some(pid) = machine.process() {
        print_line!("stopping the server (process {pid}); its pods keep running");
        process::end(pid, SERVER_ENDS_WITHIN, || machine.process() == Some(pid)).await?;
    }
    if let Some(unit) =
        machine.record.clone().and_then(|record| record.unit).filter(|unit| unit != unit::SERVER)
    {
        print_line!("this server joins again at its next start: {}", command!("systemctl restart", unit));
        return Ok(());
    }

    // `up` checks the outcome: it returns once the server is ready.
    let program = std::env::current_exe().context("find the isopod executable")?;
    let mut up = std::process::Command::new(program);
    secret_flags::pass(up.arg("up"), &given);
    logging::flush();
    Err(up.exec()).context("run isopod up")
}
