//! HelmCharts, with the real Helm.

use std::process::Command;

use crate::cluster::Cluster;
use crate::machine::output;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/test/helm-charts");

pub fn charts_keep_their_claims_through_every_change(_: &Cluster) {
    let printed = output(Command::new(SCRIPT).arg(crate::sandbox::isopod()));
    assert!(printed.trim_end().ends_with("passed"), "{printed}");
}
