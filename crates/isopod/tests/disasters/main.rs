//! Three servers and a worker, as real processes, go through random disasters. The tests need what
//! those of `system` need, and `ISOPOD_SYSTEM_TESTS=off` leaves them out too. docs/internals/development.md lists their variables.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod api;
mod cluster;
mod failover;
mod home_server;
mod late_token;
mod machine;
mod operator;
mod owner;
mod power_cuts;
mod problems;
mod progress;
mod released;
#[path = "../sandbox/mod.rs"]
mod sandbox;
mod sequences;
mod short_pods;
mod steps;
mod tools;
mod two_machines;
mod waiting;
mod workloads;
mod writer;

use std::path::Path;
use std::process::ExitCode;

use sandbox::Sandbox;
use sandbox::runner::{self, Test};
use two_machines::Loss;

fn main() -> ExitCode {
    let mut tests = vec![
        test("released_data_directories_and_their_snapshots_open", released::run),
        test("an_agent_that_starts_without_a_server_uses_its_new_token_later", late_token::run),
        test("a_single_server_follows_its_network_and_runs_without_one", home_server::run),
        test("a_machine_without_power_keeps_only_what_was_synced", power_cuts::check_machine),
        test("two_machines_outlive_the_agent", |sandbox, program| {
            two_machines::run(sandbox, program, Loss::Agent)
        }),
        test("two_machines_outlive_the_server", |sandbox, program| {
            two_machines::run(sandbox, program, Loss::Server)
        }),
        Test::new("the_default_seeds_reach_every_kind_of_step", |_| steps::check_default_seeds()),
    ];
    tests.extend(seeded(
        "short_pods_are_reported_truthfully_and_leave_nothing_despite_kills",
        "1",
        short_pods::run,
    ));
    tests.extend(seeded("random_disasters_lose_nothing", &steps::default_seeds(), sequences::run));
    tests.extend(seeded("applications_return_after_power_cuts", "1", power_cuts::run));
    tests.extend(seeded("the_tools_leave_applications_answering", "1241", tools::run));
    tests.extend(failover::tests());

    runner::main(tests)
}

/// `run` gets the program to test, and returns whether it passed.
fn test(name: &str, run: impl Fn(&Sandbox, &Path) -> bool + 'static) -> Test {
    Test::new(name, move |sandbox| run(sandbox, Path::new(sandbox::isopod())))
}

/// A test for each seed of `ISOPOD_SEEDS`, or else of `default`.
fn seeded(name: &str, default: &str, run: fn(&Sandbox, &Path, u64) -> bool) -> Vec<Test> {
    let of_seed =
        |seed| test(&format!("{name}::seed_{seed}"), move |sandbox, tested| run(sandbox, tested, seed));
    testkit::seeds::chosen(default).into_iter().map(of_seed).collect()
}

/// The number in a variable.
fn setting(variable: &str, default: usize) -> usize {
    std::env::var(variable)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}
