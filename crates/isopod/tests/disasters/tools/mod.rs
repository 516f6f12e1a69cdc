//! The owner of three small applications uses Isopod's tools, in steps that a seed chooses. Commands are interrupted,
//! the disk fills up, and the repository or the registry is unavailable.
//!
//! A judge that knows only the sites, the disks, the repository and what commands print checks seven rules. A site
//! answers if a browser ends at its usual page, and its database can be read.
//!
//! 1. An Isopod command that exits with 0 has left its application answering, with the rows that were asked for. If
//!    the application failed before too, the command says so. An undo or restore that leaves the port closed fails.
//!    A release that only its owner can judge is kept, and its command exits with 3.
//! 2. `status --check` fails exactly when something that should run does not answer, or work is unfinished. It need
//!    not notice a status below 500, because it cannot know the usual one.
//! 3. The printed advice, pasted as it is, leads to an answering application within two commands.
//! 4. No acknowledged row is out of reach, unless the owner has deleted it.
//! 5. No other application is disturbed, no protected site opens, and no redirect to another host is followed.
//! 6. A way back that is pasted after later changes takes back its own change, or refuses with advice. Pasted again, it
//!    does nothing more.
//! 7. No image runs on data that a newer one has migrated, unless the owner has forced it to.

mod actions;
mod advice;
mod application;
mod browser;
mod copies;
mod home;
mod judge;
mod plan;
mod request;
mod restores;
mod shell;
mod site;
mod tags;
mod ways_back;
mod witness;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Instant;

use crate::sandbox::Sandbox;
use crate::setting;
use home::Home;
use plan::Layout;

/// Whether the seed's steps passed.
pub fn run(sandbox: &Sandbox, program: &Path, seed: u64) -> bool {
    let nodes = setting("ISOPOD_NODES", if seed.is_multiple_of(4) { 2 } else { 1 });
    assert!(matches!(nodes, 1 | 2), "ISOPOD_NODES is 1 or 2");
    let layout = Layout::new(seed, nodes);
    let count = setting("ISOPOD_STEPS", 12);

    let mut home = Home::new(sandbox, program, layout);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let began = Instant::now();
        home.install();
        println!("seed {seed}: installed {layout:?} in {:.1?}", began.elapsed());

        for (number, step) in (1..).zip(plan::steps(seed, layout).take(count)) {
            let began = Instant::now();
            home.shell.comment(&format!("--- step {number}: {step}"));
            home.take(step);

            let remark = if step.fault.is_some() && !home.has_struck { ", which missed" } else { "" };
            println!("seed {seed}: step {number} passed in {:.1?}: {step}{remark}", began.elapsed());
        }
    }));

    let kept = home.keep_logs(seed);
    if let Err(panic) = &outcome {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        println!("{}\n# seed {seed} FAILED: {}", home.shell.script(), message.replace('\n', "\n# "));
        println!("# This script and the logs are in {}", kept.display());
        println!("# To run it again: ISOPOD_SEEDS={seed} ISOPOD_STEPS={count} ISOPOD_NODES={nodes}");
    }
    outcome.is_ok()
}
