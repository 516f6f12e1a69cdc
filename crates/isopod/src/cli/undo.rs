//! `isopod undo`.

use std::io;

use anyhow::Result;

use crate::cli::installation::Installation;
use crate::host::output;

#[derive(Debug, clap::Args)]
pub struct Flags {
    #[command(flatten)]
    arguments: undo::Arguments,
}

struct StandardStreams;

impl undo::Terminal for StandardStreams {
    fn print(&self, line: &str) {
        output::write(format_args!("{line}\n"));
    }

    fn confirm(&self, question: &str) -> io::Result<bool> {
        eprint!("{question} [y/N] ");
        let mut answer = String::new();
        if io::stdin().read_line(&mut answer)? == 0 {
            eprintln!();
        }
        Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
    }
}

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let kube = installation.client().await?;
    installation.announce();
    Ok(flags.arguments.run(kube, &StandardStreams).await?)
}
