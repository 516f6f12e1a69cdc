//! Whole rollouts on the fake cluster. With 100 machines, the agents `a017` to `a026` are one batch.

use std::time::Duration;

use futures::future::join;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::fake::{FakeFleet, Fault, TIMEOUT, machines};
use crate::gate::KnownProblems;
use crate::plan::Plan;
use crate::rollout::Rollout;
use crate::survey::end_earlier_trials;
use crate::waiting::for_each;

const ALL_ARE_BACK: &str = "Nothing was installed, and all machines run the release that they had.";

struct Lab {
    plan: Plan,
    fleet: FakeFleet,
    interrupt: CancellationToken,
}

impl Lab {
    /// A cluster of so many machines, three of which are servers.
    fn new(size: usize, faults: &[(&str, Fault)]) -> Lab {
        let plan = Plan::new(machines(3, size - 3), &[]);
        let fleet = FakeFleet::new(&plan.machines);
        for &(name, fault) in faults {
            fleet.machine(name).fault = Some(fault);
        }
        Lab { plan, fleet, interrupt: CancellationToken::new() }
    }

    async fn run(&self) -> Result<(), String> {
        let known = KnownProblems::default();
        let rollout = Rollout::new(&self.fleet, &self.plan, &known).await.unwrap();
        rollout.run(&self.interrupt).await.map_err(|error| format!("{error:#}"))
    }

    /// Runs the rollout, and calls `event` soon after `verb` has restarted this machine.
    async fn run_with(&self, name: &str, verb: &str, event: impl FnOnce()) -> Result<(), String> {
        let happening = async {
            while self.fleet.time_of(name, verb).is_none() {
                sleep(Duration::from_secs(1)).await;
            }
            event();
        };
        join(self.run(), happening).await.0
    }

    fn on_trial(&self) -> Vec<String> {
        self.fleet.names_where(|machine| machine.is_on_trial)
    }

    fn count_installed(&self) -> usize {
        self.fleet.names_where(|machine| machine.is_installed).len()
    }

    fn count_restarted(&self) -> usize {
        self.fleet.names_where(|machine| !machine.restarts.is_empty()).len()
    }

    /// When the last agent was told to go back.
    fn last_return_of_agent(&self) -> Instant {
        let agents = self.plan.machines.iter().filter(|machine| !machine.is_server());
        agents.filter_map(|agent| self.fleet.time_of(&agent.name, "back")).max().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn ten_times_the_machines_take_hardly_more_steps_and_no_more_requests_for_each() {
    let mut costs = Vec::new();
    for size in [50, 500] {
        let (lab, began) = (Lab::new(size, &[]), Instant::now());
        assert_eq!(lab.run().await, Ok(()));

        assert_eq!((lab.count_installed(), lab.fleet.most_restarting.get()), (size, size / 10));
        costs.push((began.elapsed().as_secs(), lab.fleet.requests.get() / size));
    }

    let [(small_time, small_requests), (large_time, large_requests)] = costs[..] else { unreachable!() };
    assert!(large_time < small_time * 3 / 2 && large_requests < small_requests * 5 / 4, "{costs:?}");
}

#[tokio::test(start_paused = true)]
async fn a_small_cluster_restarts_one_machine_at_a_time_in_both_directions() {
    for faults in [&[][..], &[("a002", Fault::StartsNoPod)]] {
        let lab = Lab::new(5, faults);
        assert_eq!(lab.run().await.is_ok(), faults.is_empty());
        assert_eq!((lab.count_restarted(), lab.fleet.most_restarting.get()), (5, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_in_a_batch_starts_no_further_batch_and_takes_all_back() {
    struct Case {
        faults: &'static [(&'static str, Fault)],
        beginning: &'static str,
    }
    for Case { faults, beginning } in [
        Case {
            faults: &[("a020", Fault::Crashes)],
            beginning: "the trial has failed on a020: the new release has crashed",
        },
        Case {
            faults: &[("a020", Fault::Crashes), ("a022", Fault::Crashes)],
            beginning: "the trial has failed on a020 and a022: the new release has crashed",
        },
        Case {
            faults: &[("a020", Fault::StartsNoPod), ("a022", Fault::Crashes)],
            beginning: "the trial has failed on a022: the new release has crashed",
        },
        Case {
            faults: &[("a020", Fault::StartsNoPod)],
            beginning: "the trial has failed on a020: after 180 s, a pod does not start",
        },
        Case {
            faults: &[("a020", Fault::BreaksApplication)],
            beginning: "the trial has failed on a017, a018",
        },
    ] {
        let lab = Lab::new(100, faults);
        let error = lab.run().await.unwrap_err();

        assert!(error.starts_with(beginning) && error.ends_with(ALL_ARE_BACK), "{error}");
        assert_eq!(error.matches("the log of").count(), 1, "{error}");
        assert_eq!((lab.count_restarted(), lab.count_installed(), lab.on_trial()), (3 + 26, 0, vec![]));
        assert_eq!(lab.fleet.most_restarting.get(), 10);
        assert!(lab.last_return_of_agent() < lab.fleet.time_of("s3", "back").unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_fails_after_it_has_passed_is_blamed_instead_of_the_batch() {
    for (later_machine, restarted) in [("a020", 3 + 26), ("a097", 100)] {
        let lab = Lab::new(100, &[]);
        let crash = || {
            let mut machine = lab.fleet.machine("a001");
            (machine.is_on_trial, machine.ended) = (false, Some("the new release has crashed"));
        };
        let error = lab.run_with(later_machine, "try", crash).await.unwrap_err();

        assert!(error.starts_with("the trial has failed on a001: the new release has crashed"), "{error}");
        assert_eq!((lab.count_restarted(), lab.on_trial()), (restarted, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_machine_does_not_delay_the_agents_on_their_way_back() {
    let mut durations = Vec::new();
    for dead in [&[][..], &["a002", "a010", "a020"], &["s2"]] {
        let lab = Lab::new(100, &[]);
        let outage = || {
            dead.iter().for_each(|name| lab.fleet.machine(name).is_off = true);
            lab.interrupt.cancel();
        };
        let error = lab.run_with("a090", "try", outage).await.unwrap_err();

        assert_eq!(lab.on_trial(), dead);
        assert_eq!(error.contains(" could not be checked: "), !dead.is_empty(), "{error}");
        durations.push(lab.last_return_of_agent() - lab.fleet.time_of("a090", "try").unwrap());
    }
    assert!(durations.iter().all(|duration| *duration <= durations[0]), "{durations:?}");
}

#[tokio::test(start_paused = true)]
async fn servers_wait_until_a_silent_agent_must_have_gone_back_by_itself() {
    let lab = Lab::new(100, &[("a020", Fault::Dies)]);
    let error = lab.run().await.unwrap_err();

    assert!(error.starts_with("the trial has failed on a020: "), "{error}");
    assert!(
        error.contains("\na020 could not be checked") && error.ends_with("Nothing was installed."),
        "{error}"
    );
    assert!(lab.fleet.time_of("s3", "back").unwrap() > lab.last_return_of_agent() + TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn an_interrupt_in_a_batch_ends_the_trials_but_not_the_installations() {
    let lab = Lab::new(100, &[]);
    let error = lab.run_with("a020", "try", || lab.interrupt.cancel()).await.unwrap_err();
    assert_eq!(error, format!("the command was interrupted\n{ALL_ARE_BACK}"));
    assert_eq!((lab.count_restarted(), lab.on_trial()), (3 + 26, vec![]));

    let lab = Lab::new(100, &[]);
    assert_eq!(lab.run_with("a020", "install", || lab.interrupt.cancel()).await, Ok(()));
    assert_eq!(lab.count_installed(), 100);
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_ends_the_command_briefly_and_its_repetition_ends_the_trials_in_batches() {
    let lab = Lab::new(100, &[]);
    let error = lab.run_with("a090", "try", || lab.fleet.is_api_lost.set(true)).await.unwrap_err();
    assert!(
        error.contains("undoes the upgrade by itself") && error.ends_with("Nothing was installed."),
        "{error}"
    );
    assert!(error.lines().count() < 10 && error.lines().all(|line| line.len() < 200), "{error}");
    assert!(lab.fleet.time_of("a090", "try").unwrap().elapsed() < TIMEOUT * 4);

    lab.fleet.is_api_lost.set(false);
    lab.fleet.most_restarting.set(0);
    let on_trial = lab.on_trial();
    let machines = lab.plan.machines.iter().filter(|machine| on_trial.contains(&machine.name)).collect();
    let obstacles = end_earlier_trials(&lab.fleet, machines, lab.plan.scale(), &lab.plan.sets).await;

    assert!(obstacles.is_empty(), "{obstacles:?}");
    assert_eq!((lab.on_trial(), lab.fleet.most_restarting.get()), (vec![], 10));
    assert!(lab.last_return_of_agent() < lab.fleet.time_of("s3", "back").unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_failed_installation_lets_its_batch_finish_and_takes_the_rest_back() {
    let lab = Lab::new(100, &[("a020", Fault::InstallerFails), ("a022", Fault::InstallerFails)]);
    let error = lab.run().await.unwrap_err();

    assert!(
        error.starts_with("the installation has failed on a020 and a022: the installer has failed"),
        "{error}"
    );
    assert!(error.ends_with("Repeat the command to finish."), "{error}");
    assert_eq!((lab.count_installed(), lab.on_trial()), (3 + 24, vec![]));
}

#[tokio::test(start_paused = true)]
async fn a_slow_machine_keeps_no_other_from_its_turn() {
    let began = Instant::now();
    let work = (0..500).map(async |number| {
        sleep(Duration::from_secs(if number == 0 { 100 } else { 1 })).await;
        began.elapsed().as_secs()
    });

    let ends = for_each(work).await;
    assert!(ends[0] == 100 && ends[1..].iter().all(|end| *end < 20), "{ends:?}");
}
