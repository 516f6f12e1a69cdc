//! What the command is told.

use std::path::PathBuf;
use std::time::Duration;

use terminal::Consent;

/// The cluster to upgrade.
#[derive(Clone)]
pub struct Config {
    /// An administrator's credentials.
    pub kube: kube::Config,
    /// Its name, for the plan.
    pub cluster: String,
}

// The command line. Clap would take a doc comment for the command's own.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The release's .deb or .tar.gz for each architecture. SHA256SUMS is used if it is named or lies beside them
    #[arg(required = true, value_name = "FILE")]
    pub(crate) files: Vec<PathBuf>,
    /// Leave this machine as it is; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) skip: Vec<String>,
    /// Go on in spite of new problems with this cause; may be repeated
    #[arg(long, value_name = "CAUSE", value_delimiter = ',')]
    pub(crate) ignore: Vec<String>,
    /// How long a machine may take to pass, and how long it stays on trial without hearing from this command
    #[arg(long, default_value = "3m", value_name = "DURATION", value_parser = terminal::duration::parse)]
    pub(crate) timeout: Duration,
    /// Save no snapshot first, as with an external datastore
    #[arg(long)]
    pub(crate) no_snapshot: bool,
    #[command(flatten)]
    pub(crate) consent: Consent,
}
