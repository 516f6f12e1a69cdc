//! `isopod backup abandon`.

use anyhow::{Result, ensure};
use application::advice;
use journal::lock::Lock;
use recovery::abandon::Abandonment;
use recovery::connection::Connection;
use recovery::{rebind, say};
use terminal::{Consent, Steps};

use crate::config::Config;

#[derive(Clone, Debug, clap::Args)]
pub struct AbandonOptions {
    /// The unfinished change, as isopod status names it
    pub entry: String,
    #[command(flatten)]
    pub consent: Consent,
}

/// Ends an unfinished restore, or the update or undo of a deleted application, without doing the rest of its work.
pub fn abandon(config: &Config, api: &Connection, cluster: &str, options: &AbandonOptions) -> Result<()> {
    let AbandonOptions { entry, consent } = options;
    ensure!(
        !config.restore_marker().exists(),
        "the restore of the whole cluster cannot be abandoned. Repeat it with --partial to go on without what cannot \
         be restored. For another backup, run {}, and restore that with --force",
        advice::isopod("down")
    );

    let plan = Abandonment::plan(api, entry)?;
    if !consent.approve(cluster, &Steps::new("Abandon it?", plan.steps()))? {
        return Ok(());
    }

    let lock = Lock::take_extent(api, config.prepared_data_dir()?, plan.extent())?;
    rebind::complete(api, &lock)?;
    let present = Abandonment::plan(api, entry)?;
    ensure!(
        present.steps() == plan.steps(),
        "nothing was changed, because {entry} has gone on meanwhile. Repeat the command"
    );

    present.run(api, &lock)?;
    say!("abandoned {entry}");
    Ok(())
}
