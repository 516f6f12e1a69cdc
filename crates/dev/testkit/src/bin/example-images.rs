//! The images of examples/two-services for machines without a registry. Separate from `testkit`, which takes minutes to build.

#![forbid(unsafe_code)]

use std::path::PathBuf;

use clap::Parser;
use testkit::example_images;

#[derive(Parser)]
enum Cli {
    /// Build stand-ins for the images from the distribution's packages
    Build { directory: PathBuf },
    /// Print a manifest with the public images' names replaced by the stand-ins'
    Substitute { manifests: Vec<PathBuf> },
}

fn main() -> anyhow::Result<()> {
    match Cli::parse() {
        Cli::Build { directory } => example_images::build(&directory),
        Cli::Substitute { manifests } => example_images::print_substituted(&manifests),
    }
}
