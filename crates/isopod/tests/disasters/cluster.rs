//! The machines of one cluster, the commands that ran on them, and what must hold for its servers.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::api::Api;
use crate::machine::{self, Machine, Running};
use crate::sandbox::{self, Sandbox};
use crate::waiting::{until, until_true};
use crate::writer::{self, SECRETS, Writer};

const NAMES: [&str; 6] = ["a", "b", "c", "d", "worker", "guest"];
/// The worker's place among the machines. Those before it are for servers.
pub const WORKER: usize = 4;
/// A second worker, which is in the cluster only during a step that needs it.
pub const GUEST: usize = 5;
const LOG_LINES_SHOWN: usize = 20;

pub struct Cluster {
    pub writer: Writer,
    pub api: Api,
    pub machines: Vec<Machine>,
    /// The machines that are servers of the cluster.
    pub members: Vec<usize>,
    pub directory: PathBuf,
    /// The server that the agent's flags name.
    agents_server: usize,
    agent: Option<Running>,
    began: Instant,
    journal: RefCell<Vec<String>>,
}

impl Cluster {
    /// Machines on which nothing runs yet, in a network that this thread enters.
    pub fn new(sandbox: &Sandbox, name: &str, program: &Path, all_nodes: bool, pause: Duration) -> Cluster {
        machine::enter_new_network();
        let directory = sandbox.directory.join(name);
        let machine = |at: usize| {
            let cgroup_root = format!("/{}/{name}-{}", sandbox.name, NAMES[at]);
            Machine::new(
                NAMES[at],
                at,
                &directory,
                program,
                (all_nodes || at >= WORKER).then_some(cgroup_root),
            )
        };
        let machines: Vec<Machine> = (0..NAMES.len()).map(machine).collect();
        Cluster {
            writer: Writer::start(&machines[..WORKER], pause),
            api: Api::new(&machines[..WORKER], Duration::from_secs(20)),
            machines,
            members: Vec::new(),
            directory,
            agents_server: 0,
            agent: None,
            began: Instant::now(),
            journal: RefCell::default(),
        }
    }

    /// Starts three servers and the worker.
    pub fn install(&mut self) {
        self.install_servers(3);
        self.join_worker();
        for at in [0, 1, 2, WORKER].into_iter().filter(|at| self.machines[*at].has_node()) {
            self.import_image(at);
        }
    }

    pub fn install_servers(&mut self, count: usize) {
        self.run(0, "up --cluster-init");
        self.members.push(0);
        (1..count).for_each(|at| self.join_server(at));
    }

    pub fn join_server(&mut self, at: usize) {
        self.copy_token(at);
        let first = self.machines[self.members[0]].url();
        self.run(at, &format!("up --server {first} --token-file server-token"));
        self.members.push(at);
    }

    pub fn import_image(&self, at: usize) {
        // A machine's own directories, such as `/srv`, may hide the checkout.
        let copy = self.machines[at].home.join("busybox.tar");
        std::fs::copy(sandbox::images().join("busybox.tar"), copy).expect("copy the image");
        until("the node's runtime", || self.machines[at].start("images import busybox.tar").finish());
    }

    /// Copies the first member's server token to the directory in which another machine's commands run.
    pub fn copy_token(&self, to: usize) {
        let from = self.machines[self.members[0]].data("server-token");
        until_true("a token", || from.exists());
        std::fs::copy(from, self.machines[to].home.join("server-token")).expect("copy a token");
    }

    /// Starts the agent anew, with a new token.
    pub fn join_worker(&mut self) {
        self.give_worker_a_token();
        self.start_agent();
    }

    pub fn give_worker_a_token(&mut self) {
        self.kill_agent();
        self.agents_server = self.members[0];
        self.give_token(self.agents_server, WORKER);
    }

    pub fn give_token(&self, server: usize, agent: usize) {
        let printed = self.run(server, "token create --kubeconfig kubeconfig");
        let token = printed.split_whitespace().find(|word| word.starts_with("K10")).expect("a token");
        std::fs::write(self.machines[agent].home.join("token"), token).expect("write the token");
    }

    /// Starts the agent with the flags that it had.
    pub fn start_agent(&mut self) {
        self.kill_agent();
        let line = format!("agent --server {} --token-file token", self.machines[self.agents_server].url());
        self.agent = Some(self.start(WORKER, &line));
    }

    /// Starts a machine's server or agent with the flags that it had.
    pub fn start_again(&mut self, at: usize) {
        if at == WORKER {
            self.start_agent();
        } else {
            self.run(at, "up");
        }
    }

    pub fn kill_agent(&mut self) {
        if let Some(agent) = self.agent.take() {
            agent.kill();
        }
    }

    pub fn note(&self, what: impl std::fmt::Display) {
        let time = jiff::Timestamp::now().strftime("%T").to_string();
        self.journal
            .borrow_mut()
            .push(format!("{time} {:6.1} s  {what}", self.began.elapsed().as_secs_f64()));
    }

    pub fn start(&self, at: usize, line: &str) -> Running {
        self.note(format!("{}# isopod {line}", NAMES[at]));
        self.machines[at].start(line)
    }

    pub fn finish(&self, command: Running) -> Result<String, String> {
        command
            .finish()
            .inspect_err(|why| self.note(format!("  failed: {}", why.lines().last().unwrap_or(""))))
    }

    /// Runs a command that must succeed.
    pub fn run(&self, at: usize, line: &str) -> String {
        let outcome = self.finish(self.start(at, line));
        outcome.unwrap_or_else(|why| panic!("isopod {line} failed on {}:\n{why}", NAMES[at]))
    }

    /// Whether every member is ready, and knows exactly the members, as voters without problems.
    pub fn health(&self) -> Result<(), String> {
        let mut expected: Vec<&str> = self.members.iter().map(|at| NAMES[*at]).collect();
        expected.sort();
        for at in &self.members {
            let list = self.api.get(*at, "/isopod/servers")?;
            let servers = list.as_array().map(Vec::as_slice).unwrap_or_default();
            let mut names: Vec<&str> = servers.iter().filter_map(|server| server["name"].as_str()).collect();
            names.sort();
            let works = |s: &Value| s["votes"] == true && s["answers"] == true && s["problems"][0].is_null();
            if names != expected || !servers.iter().all(works) {
                return Err(format!("{} reports {list}", NAMES[*at]));
            }
            self.api.get(*at, "/readyz")?;
        }
        Ok(())
    }

    /// Asserts that there are three healthy servers, each with every write that is owed.
    pub fn assert_whole(&self) {
        assert_eq!(self.members.len(), 3);
        until("three healthy servers", || self.health());
        self.assert_writes();
    }

    /// Asserts that the cluster takes writes, and that each member has all that are owed.
    pub fn assert_writes(&self) {
        self.writer.await_write();
        let owed = self.writer.owed();
        for at in &self.members {
            let lost = writer::lost(&owed, &until("the list of writes", || self.api.get(*at, SECRETS)));
            assert!(
                lost.is_empty(),
                "{} lacks {} of {} writes: {lost:?}",
                NAMES[*at],
                lost.len(),
                owed.len()
            );
        }
        self.writer.assert_revisions_rose();
    }

    /// Runs `work`. If that panics, the error has its message, what was done, and the end of each log.
    pub fn attempt(&mut self, label: &str, work: impl FnOnce(&mut Cluster)) -> Result<(), String> {
        self.note(format!("--- {label}"));
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| work(self))) else { return Ok(()) };
        let message = panic.downcast_ref::<String>().map(String::as_str);
        let message = message.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default();
        self.note("gave up");
        Err(self.report(label, message))
    }

    /// Saves the logs, pods and events. The report's last line says where.
    pub fn report(&self, label: &str, message: &str) -> String {
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("disasters").join(label.replace(' ', "-"));
        std::fs::create_dir_all(&kept).expect("make a directory for logs");
        let mut report = format!("{message}\n--- what was done\n{}\n", self.journal.borrow().join("\n"));
        for machine in &self.machines {
            let log = machine.log();
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            report += &format!("--- the log of {}\n{end}\n", machine.name);
            std::fs::write(kept.join(format!("{}.log", machine.name)), &log).expect("keep a log");
            let runtime_log = kept.join(format!("{}-containerd.log", machine.name));
            let _ = std::fs::copy(machine.data("containerd/containerd.log"), runtime_log);
        }
        for resource in ["pods", "events"] {
            let path = format!("/api/v1/{resource}");
            if let Some(list) = self.members.iter().find_map(|at| self.api.get(*at, &path).ok()) {
                std::fs::write(kept.join(format!("{resource}.json")), format!("{list:#}"))
                    .expect("keep a list");
            }
        }
        std::fs::write(kept.join("report"), &report).expect("keep the report");
        format!("{report}--- the whole logs are in {}", kept.display())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill_agent();
        self.machines.clear();
    }
}
