//! `isopod certificates`: shows when this machine's certificates expire, and rotates them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use jiff::Timestamp;

use crate::output::print_line;
use crate::pki;

#[derive(Debug, clap::Args)]
pub struct Flags {
    /// The data directory of the server or agent
    #[arg(long, global = true, default_value = "/var/lib/isopod", env = "ISOPOD_DATA_DIR")]
    data_dir: PathBuf,
    /// Ignored; accepted so that all commands take the same directory flags
    #[allow(dead_code, reason = "accepted, not needed")]
    #[arg(long, global = true, hide = true)]
    run_dir: Option<PathBuf>,
    #[allow(dead_code, reason = "accepted, not needed")]
    #[arg(long, global = true, hide = true)]
    write_kubeconfig: Option<PathBuf>,
}

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List certificates and their expiry dates; fails if one has expired
    Check,
    /// Rotate this machine's certificates; a running server or agent reissues them within a minute
    Rotate {
        /// Also rotate the cluster CA. Certificates signed by the old CA stay valid
        #[arg(long)]
        ca: bool,
    },
}

pub fn run(flags: &Flags, command: &Command) -> Result<()> {
    let directory = flags.data_dir.join("pki");
    let files = files(&directory)?;
    match command {
        Command::Check => check(&files),
        Command::Rotate { ca } => rotate(&directory, &files, *ca),
    }
}

/// The certificates of a directory, in order.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(directory)
        .with_context(|| format!("read {}; set the data directory with --data-dir", directory.display()))?;
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "crt"));
    files.sort();
    if files.is_empty() {
        bail!("there are no certificates in {}", directory.display());
    }
    Ok(files)
}

fn name(path: &Path) -> String {
    path.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}

fn check(files: &[PathBuf]) -> Result<()> {
    let now = Timestamp::now();
    let mut expired = Vec::new();
    print_line!("{:<28} {:<22} LEFT", "CERTIFICATE", "EXPIRES");
    for path in files {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let end = pki::expires(&text).with_context(|| format!("{} is not a certificate", path.display()))?;
        let days = (end.as_second() - now.as_second()).div_euclid(24 * 3600);
        let left = if end <= now { "expired".to_owned() } else { format!("{days} days") };
        print_line!("{:<28} {:<22} {left}", name(path), end.to_string());
        if end <= now {
            expired.push(name(path));
        }
    }
    if !expired.is_empty() {
        bail!("expired: {}. Restart Isopod, or run: isopod certificates rotate", expired.join(", "));
    }
    Ok(())
}

fn rotate(directory: &Path, files: &[PathBuf], ca: bool) -> Result<()> {
    let is_authority = |path: &PathBuf| {
        name(path).starts_with("ca") || ["front-proxy-ca", "etcd-ca"].contains(&name(path).as_str())
    };
    if ca {
        if !directory.join("ca.key").exists() {
            bail!("this machine is an agent; rotate the CA on a server");
        }
        pki::replace_authority(directory)?;
        print_line!(
            "created a new certificate authority. Restart the server to distribute it to nodes and pods"
        );
    }
    for path in files.iter().filter(|path| !is_authority(path)) {
        std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
        print_line!("{} will be replaced", name(path));
    }
    print_line!("a running server or agent reissues them within a minute, a stopped one at its next start");
    Ok(())
}
