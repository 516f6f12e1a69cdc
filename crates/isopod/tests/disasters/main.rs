//! Three servers and a worker, as real processes, go through random disasters and through an upgrade. The tests need what
//! those of `system` need, and `ISOPOD_SYSTEM_TESTS=off` leaves them out too. docs/internals/development.md lists their variables.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod api;
mod cluster;
mod home_server;
mod late_token;
mod machine;
mod operator;
mod released;
mod sandbox;
mod sequences;
mod short_pods;
mod steps;
mod upgrade;
mod waiting;
mod workloads;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;

use sandbox::Sandbox;

const SEQUENCES: &str = "random_disasters_lose_nothing";
const RELEASED: &str = "released_data_directories_and_their_snapshots_open";
const LATE_TOKEN: &str = "an_agent_that_starts_without_a_server_uses_its_new_token_later";
const HOME_SERVER: &str = "a_single_server_follows_its_network_and_runs_without_one";
const SHORT_PODS: &str = "short_pods_are_reported_truthfully_and_leave_nothing_despite_kills";
const UPGRADE: &str = "an_upgrade_and_its_rollback_disturb_nothing";

/// The program that a variable names.
fn program(variable: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).filter(|path| !path.is_empty())?;
    Some(std::fs::canonicalize(path).unwrap_or_else(|error| panic!("{variable}: {error}")))
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let filters: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    let is_chosen = |name: &&str| filters.is_empty() || filters.iter().any(|f| name.contains(f.as_str()));
    let chosen: Vec<&str> = [RELEASED, LATE_TOKEN, HOME_SERVER, SHORT_PODS, SEQUENCES, UPGRADE]
        .into_iter()
        .filter(is_chosen)
        .collect();
    if arguments.iter().any(|a| a == "--list") {
        chosen.iter().for_each(|name| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    if chosen.is_empty() || prerequisites::opted_out() {
        println!("test result: ok. 0 passed; 0 failed; {} ignored", chosen.len());
        return ExitCode::SUCCESS;
    }
    let Some(sandbox) = Sandbox::around_this_process() else { return sandbox::run_again_inside() };
    let _ = rustls::crypto::ring::default_provider().install_default();
    let tested = program("ISOPOD_PROGRAM").unwrap_or_else(|| env!("CARGO_BIN_EXE_isopod").into());
    println!("\nrunning {} tests", chosen.len());
    let (mut passed, mut failed, mut ignored) = (0, 0, 0);
    for name in chosen {
        let has_passed = match (name, program("ISOPOD_EARLIER_PROGRAM")) {
            (RELEASED, _) => released::run(&sandbox, &tested),
            (LATE_TOKEN, _) => late_token::run(&sandbox, &tested),
            (HOME_SERVER, _) => home_server::run(&sandbox, &tested),
            (SHORT_PODS, _) => short_pods::run(&sandbox, &tested),
            (SEQUENCES, _) => sequences::run(&sandbox, &tested),
            (_, Some(earlier)) => upgrade::run(&sandbox, &earlier, &tested),
            (_, None) => {
                println!("test {name} ... ignored, scripts/upgrade-check runs it with an earlier program");
                ignored += 1;
                continue;
            }
        };
        println!("test {name} ... {}", if has_passed { "ok" } else { "FAILED" });
        if has_passed { passed += 1 } else { failed += 1 }
    }
    let word = if failed == 0 { "ok" } else { "FAILED" };
    println!("\ntest result: {word}. {passed} passed; {failed} failed; {ignored} ignored");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
