//! `isopod private-ca`: prints the CA of the sites with private names.

use anyhow::Result;

use crate::cli::installation::Installation;
use crate::host::output::print_line;

pub async fn run(installation: &Installation) -> Result<()> {
    let certificate = ingress::private_ca::certificate(installation.client().await?).await?;
    print_line!("{}", certificate.trim_end());
    Ok(())
}
