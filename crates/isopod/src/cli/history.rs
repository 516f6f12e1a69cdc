//! `isopod history`.

use anyhow::Result;
use futures::{FutureExt as _, TryFutureExt as _};
use history::command::ReadChanges;

use crate::cli::installation::Installation;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: history::command::Arguments,
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let read_changes: ReadChanges =
        |kube, application| changes::of(kube, application).map_err(|error| error.to_string()).boxed();
    let printed = flags.arguments.run(installation.client().await?, read_changes).await?;
    terminal::write(format_args!("{}", printed.text));
    for note in printed.notes {
        terminal::note!("isopod: {note}");
    }
    Ok(())
}
