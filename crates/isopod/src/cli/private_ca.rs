//! `isopod private-ca`: prints or widens the CA of the sites with private names.

use anyhow::Result;
use ingress::private_ca::{self, RESERVED_DOMAINS, Widened};
use terminal::print_line;

use crate::cli::installation::Installation;

const EXPORT: &str = "isopod private-ca > isopod-ca.crt";

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// Let the CA also issue for these domains [default: all reserved private domains, such as home.arpa and lan]
    #[arg(long, value_name = "DOMAIN", num_args = 0..)]
    widen: Option<Vec<String>>,
}

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    let client = installation.client().await?;
    let Some(domains) = flags.widen else {
        print_line!("{}", private_ca::certificate(&client).await?.trim_end());
        return Ok(());
    };

    installation.announce();
    print_line!("{}", describe(&private_ca::widen(&client, &domains).await?));
    Ok(())
}

/// What the CA issues for now, and what devices must do.
fn describe(Widened { names, earlier_domains, needs_import }: &Widened) -> String {
    let listed = Vec::from_iter(names.listed.iter().map(String::as_str)).join(", ");
    let mut lines = vec![];
    if names.reserved {
        lines.push(format!(
            "The private CA issues for the reserved domains: {}.",
            RESERVED_DOMAINS.join(", ")
        ));
    }
    if !listed.is_empty() {
        lines.push(format!("The private CA issues for {listed}, where nodes also trust it for registries."));
    }

    lines.push(match earlier_domains {
        None => format!("\nImport its certificate once on each device:\n  {EXPORT}"),
        Some(earlier) if *needs_import => format!(
            "\nDevices with its earlier certificate go on trusting the sites within {}. For the other sites, import \
             the new certificate in its place, once on each device:\n  {EXPORT}",
            Vec::from_iter(earlier.iter().map(String::as_str)).join(", ")
        ),
        Some(_) => format!(
            "\nIts certificate already covers these domains, so devices that have it need nothing. Import it on the \
             others:\n  {EXPORT}"
        ),
    });
    lines.join("\n")
}
