//! The command line of a restore.

#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// A name from isopod backup list, or latest
    pub backup: String,
    /// Restore only what this namespace lacks, into the running cluster
    #[arg(short, long, value_parser = namespace)]
    pub namespace: Option<String>,
    /// Restore that namespace under this name, with volumes of its own
    #[arg(long, requires = "namespace", value_name = "NAMESPACE", value_parser = namespace)]
    pub into: Option<String>,
    /// Let that copy connect to other namespaces and hosts, and keep its Ingresses, host ports and schedules
    #[arg(long, requires = "into")]
    pub no_isolation: bool,
    /// The node that gets the volumes [default: each volume's own node, or this server's if that is gone]
    #[arg(long, value_name = "NODE")]
    pub to: Option<String>,
    /// For a whole cluster: nodes that keep their volumes although they do not answer now
    #[arg(long, value_delimiter = ',', conflicts_with = "namespace", value_name = "NODE")]
    pub keep_node: Vec<String>,
    /// Go on without the volumes and images that cannot be read or do not fit
    #[arg(long)]
    pub partial: bool,
    /// Move the state of a stopped cluster on this machine aside; its volumes stay
    #[arg(long, conflicts_with = "namespace")]
    pub force: bool,
}

fn namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = apimachinery::validation::is_dns1123_label(text);
    is_valid.then(|| text.to_owned()).ok_or("expected at most 63 lower case letters, digits and '-'")
}

impl Options {
    /// With `--partial`, turns a failure into a warning and `None`.
    pub(super) fn tolerate<T>(&self, outcome: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(error) if self.partial => {
                crate::output::say!("warning: {error:#}");
                Ok(None)
            }
            Err(error) => anyhow::bail!("{error:#}. To restore the rest, add --partial"),
        }
    }
}
