//! `isopod private-ca`: prints the CA of the sites with private names.

use anyhow::Result;
use terminal::print_line;

use crate::cli::installation::Installation;

pub async fn run(installation: &Installation) -> Result<()> {
    let certificate = ingress::private_ca::certificate(installation.client().await?).await?;
    print_line!("{}", certificate.trim_end());
    Ok(())
}
