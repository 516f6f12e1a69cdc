//! A cluster for tests. Its machines behave as `machine.sh` does, on tokio's paused clock, and it counts what is asked.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::ApiError;
use membership::members::Server;
use tokio::time::{Instant, sleep};
use why::{Object, Overview, Problem, Step};

use crate::fleet::Fleet;
use crate::machine::{Change, Machine, Release, Role};
use crate::remote::Answer;
use crate::waiting::Setback;

pub const TIMEOUT: Duration = Duration::from_secs(180);
/// A machine does not answer for so long after each restart.
const RESTART_TIME: Duration = Duration::from_secs(3);
/// A call to a machine that is off fails after this time.
const CALL_LIMIT: Duration = Duration::from_secs(20);

/// Servers `s1`, `s2` and so on, then agents `a001` and so on. All go to the next minor version.
pub fn machines(servers: usize, agents: usize) -> Vec<Machine> {
    let release = |version: &str| Release {
        version: version.into(),
        sha256: version.into(),
        kubernetes: "v1.37.0".into(),
    };
    let change = Change {
        from: release("0.5.0"),
        to: release("0.6.0"),
        file: "isopod.deb".into(),
        architecture: "amd64".into(),
        is_complete: true,
    };

    let servers = (1..=servers).map(|number| (format!("s{number}"), Role::Server));
    let agents = (1..=agents).map(|number| (format!("a{number:03}"), Role::Agent));
    let machine = |(name, role): (String, Role)| Machine {
        change: Some(change.clone()),
        ..Machine::new(&name, role, Some("0.5.0"))
    };
    servers.chain(agents).map(machine).collect()
}

/// What goes wrong on a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The new release exits at once.
    Crashes,
    StartsNoPod,
    /// The cluster has a problem while this machine is on trial.
    BreaksApplication,
    /// The machine loses power when its trial begins.
    Dies,
    InstallerFails,
}

#[derive(Default)]
pub struct FakeMachine {
    pub fault: Option<Fault>,
    pub is_on_trial: bool,
    pub is_installed: bool,
    pub is_off: bool,
    /// Why its trial or installation has ended badly.
    pub ended: Option<&'static str>,
    /// Each verb that has restarted it, with the time.
    pub restarts: Vec<(String, Instant)>,
}

impl FakeMachine {
    fn is_restarting(&self) -> bool {
        self.restarts.last().is_some_and(|(_, time)| time.elapsed() < RESTART_TIME)
    }

    fn obey(&mut self, verb: &str) {
        match verb {
            "try" if self.fault == Some(Fault::Crashes) => self.ended = Some("the new release has crashed"),
            "try" => (self.is_on_trial, self.is_off) = (true, self.fault == Some(Fault::Dies)),
            "back" if self.is_on_trial => (self.is_on_trial, self.ended) = (false, Some("it was told to")),
            "install" if self.fault == Some(Fault::InstallerFails) => {
                (self.is_on_trial, self.ended) = (false, Some("the installer has failed"));
            }
            "install" => (self.is_on_trial, self.is_installed) = (false, true),
            _ => return,
        }
        self.restarts.push((verb.to_owned(), Instant::now()));
    }

    fn status(&self, name: &str) -> Answer {
        let mut text = format!("owner=caller\ninvocation={}\n", self.restarts.len());
        text.push_str(if self.is_on_trial { "order=try\nprogram=new\n" } else { "program=installed\n" });
        if self.is_installed {
            text.push_str("installed=yes\ninstalled-digest=0.6.0\ncomplete=yes\n");
        }
        if let Some(reason) = self.ended {
            text.push_str(&format!("ended={reason}\nlog=the log of {name}\n"));
        }
        Answer::parse(&text)
    }
}

#[derive(Default)]
pub struct FakeFleet {
    pub machines: RefCell<BTreeMap<String, FakeMachine>>,
    pub is_api_lost: Cell<bool>,
    /// A look at all nodes counts as one request for each of them.
    pub requests: Cell<usize>,
    /// The most machines that were restarting at one time.
    pub most_restarting: Cell<usize>,
}

impl FakeFleet {
    pub fn new(machines: &[Machine]) -> FakeFleet {
        let machines = machines.iter().map(|machine| (machine.name.clone(), FakeMachine::default()));
        FakeFleet { machines: RefCell::new(machines.collect()), ..FakeFleet::default() }
    }

    pub fn machine(&self, name: &str) -> RefMut<'_, FakeMachine> {
        RefMut::map(self.machines.borrow_mut(), |machines| machines.get_mut(name).unwrap())
    }

    pub fn names_where(&self, holds: impl Fn(&FakeMachine) -> bool) -> Vec<String> {
        let machines = self.machines.borrow();
        machines.iter().filter(|(_, machine)| holds(machine)).map(|(name, _)| name.clone()).collect()
    }

    /// When this verb has restarted the machine.
    pub fn time_of(&self, name: &str, verb: &str) -> Option<Instant> {
        self.machine(name).restarts.iter().find(|(done, _)| done == verb).map(|(_, time)| *time)
    }

    fn request(&self, cost: usize) -> Result<(), ApiError> {
        self.requests.set(self.requests.get() + cost);
        if self.is_api_lost.get() { Err(ApiError::TimedOut(CALL_LIMIT)) } else { Ok(()) }
    }
}

impl Fleet for FakeFleet {
    type Probe = String;

    fn timeout(&self) -> Duration {
        TIMEOUT
    }

    async fn members(&self) -> Result<Vec<Server>, ApiError> {
        self.request(1)?;
        let machines = self.machines.borrow();
        let servers = machines.range("s".to_owned()..).map(|(name, machine)| {
            let answers = !machine.is_off && !machine.is_restarting();
            Server {
                name: name.clone(),
                votes: true,
                answers,
                leads: answers,
                applied: Some(1),
                ..Server::default()
            }
        });
        Ok(servers.collect())
    }

    async fn unready_nodes(&self) -> Result<BTreeSet<String>, ApiError> {
        self.request(self.machines.borrow().len())?;
        Ok(self.names_where(|machine| machine.is_off).into_iter().collect())
    }

    async fn problems(&self) -> Overview {
        if self.request(self.machines.borrow().len()).is_err() {
            return Overview::new(Vec::new(), vec!["pods".into()]);
        }
        let causes = self
            .names_where(|machine| machine.is_on_trial && machine.fault == Some(Fault::BreaksApplication));
        let problems = causes.iter().map(|name| Problem {
            step: Step::broken("crash", Object::new("Deployment", Some("shop"), name), "It exits."),
            affected: Vec::new(),
        });
        Overview::new(problems.collect(), Vec::new())
    }

    async fn ask(&self, name: &str, verb: &str, _: &[String]) -> Result<Answer, Setback> {
        self.request(1)?;
        let is_off = self.machine(name).is_off;
        if is_off {
            sleep(CALL_LIMIT).await;
        }
        if is_off || self.machine(name).is_restarting() {
            return Err(Setback::Pending("the machine does not answer".into()));
        }

        self.machine(name).obey(verb);
        if self.machine(name).is_restarting() {
            let restarting = self.names_where(FakeMachine::is_restarting).len();
            self.most_restarting.set(self.most_restarting.get().max(restarting));
        }
        Ok(self.machine(name).status(name))
    }

    async fn inspect(&self, name: &str) -> Result<Answer, Setback> {
        self.ask(name, "inspect", &[]).await
    }

    fn new_probe(&self, name: &str) -> Result<String, Setback> {
        Ok(name.to_owned())
    }

    async fn check_probe(&self, name: &String) -> Result<(), Setback> {
        self.request(1)?;
        let is_broken = self.machine(name).fault == Some(Fault::StartsNoPod);
        if is_broken { Err(Setback::Pending("a pod does not start".into())) } else { Ok(()) }
    }

    fn set_kept(&self, _: &str, _: bool) {}

    fn last_status(&self, name: &str) -> Option<Answer> {
        let machine = self.machine(name);
        machine.ended.map(|_| machine.status(name))
    }
}
