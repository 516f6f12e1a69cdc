//! `isopod console` without a subcommand: serves the page on this machine's loopback.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use console::Console;
use terminal::print_line;
use tokio::signal::unix::{SignalKind, signal};

use super::Flags;
use crate::cli::installation::Installation;

pub async fn run(installation: &Installation, flags: &Flags) -> Result<()> {
    let cluster = installation.client().await?;
    installation.announce();
    installation.warn_of_own_expiry().await;
    let console = Console::bind(cluster, installation.name(), flags.port).await;
    let console = console.with_context(|| format!("cannot listen on 127.0.0.1:{}", flags.port))?;
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut links = console.links();
    let link = links.borrow_and_update().clone();
    print_line!("The console is at {link}\nThe link works once. Ctrl-C ends the console.");
    let has_desktop = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let opens = !flags.no_browser && has_desktop && !nix::unistd::geteuid().is_root();
    let opened = opens.then(|| Launcher::open(&link)).transpose();
    let mut launcher = opened
        .inspect_err(|error| terminal::note!("isopod: cannot open a browser: {error:#}"))
        .ok()
        .flatten();
    let mut serving = Box::pin(console.serve());
    loop {
        tokio::select! {
            never = &mut serving => match never {},
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
            Ok(()) = links.changed() => {
                drop(launcher.take());
                print_line!("The link has been used. For another browser: {}", *links.borrow_and_update());
            }
        }
    }
}

/// A private file that leads the browser to the link: on its command line, other users could read the token.
struct Launcher(PathBuf);

impl Launcher {
    fn open(link: &str) -> Result<Launcher> {
        let path = std::env::temp_dir().join(format!("isopod-console-{}.html", pki::random_text(12)));
        let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        let launcher = Launcher(path);
        write!(file, r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#)?;
        let mut open = std::process::Command::new("xdg-open");
        // In a group of its own, the browser outlives Ctrl-C.
        std::os::unix::process::CommandExt::process_group(&mut open, 0);
        open.arg(&launcher.0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        tokio::process::Command::from(open).spawn().context("run xdg-open")?;
        Ok(launcher)
    }
}

impl Drop for Launcher {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
