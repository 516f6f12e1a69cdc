//! `isopod status`: reports what is running, from the run directory and the API.
//!
//! The text has the verdict, a summary for the owner, and details. Without `--verbose`, a section of the details is
//! printed only if it has a problem, a warning or advice.

mod broken;
mod cluster;
mod control_plane;
mod redundancy;
mod releases;
mod summary;
mod tasks;
mod this_machine;

use std::fmt::Display;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use admin_api::Request;
use anyhow::{Context, Result, anyhow, ensure};
use health::Report;
use serde::Serialize;
use terminal::{Output, print_line, printable};
use tokio::time::timeout;
use why::{Object, Step, Verdict};

use self::broken::Broken;
use self::cluster::Cluster;
use self::control_plane::ControlPlane;
use self::redundancy::Redundancy;
use self::this_machine::ThisMachine;
use crate::cli::installation::{Installation, Local, Outage};
use crate::cli::node_check::Finding;
use crate::cli::{remote, servers};

const SLOW_AFTER: Duration = Duration::from_secs(5);
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(45);
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the list of problems may delay the end of `isopod up`.
const AFTER_START_TIMEOUT: Duration = Duration::from_secs(20);
/// Of the problems that only a check on this machine finds.
const LOCAL_CAUSE: &str = "this-machine";

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Flags {
    /// Exit with 1 if the cluster has any problem, or if something could not be checked
    #[arg(long)]
    pub check: bool,
    /// Also show the parts that work: the server, its store, the nodes, the runtime and the background tasks
    #[arg(short, long)]
    pub verbose: bool,
    /// Leave out all text from the containers' logs, for output that others will read
    #[arg(long, hide = true)]
    pub without_logs: bool,
    #[command(flatten)]
    pub output: Output,
}

/// The output of `-o json`. After an error, it has the parts that were known by then.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    server: Option<ThisMachine>,
    api_server: Option<ControlPlane>,
    #[serde(flatten)]
    cluster: Option<Cluster>,
    broken: Option<Broken>,
    health: Option<Report>,
    kubeconfig: Option<PathBuf>,
    error: Option<String>,
}

pub async fn run(installation: &Installation, flags: Flags) -> Result<()> {
    let kubeconfig = installation.kubeconfig_path();
    let json = flags.output.is_json();
    let request = Request::Status { json, check: flags.check, verbose: flags.verbose && !json };
    match remote::ask_unless_local(installation, &request).await {
        Ok(Some(_)) => installation.warn_of_own_expiry().await,
        Ok(None) => print(installation, flags, Some(&kubeconfig)).await?,
        Err(error) => {
            let outage: Outage = error.downcast()?;
            let report = Report::of_outage(outage.clone().into_step());
            return Status::default().finish(None, report, Err(outage.into()), flags);
        }
    }

    if flags.verbose && !json {
        print_section("kubeconfig", [kubeconfig.display()]);
    }
    Ok(())
}

/// Prints the status as this machine sees it. `kubeconfig` is the user's, unless the user is elsewhere.
pub async fn print(installation: &Installation, flags: Flags, kubeconfig: Option<&Path>) -> Result<()> {
    let mut status = Status { kubeconfig: kubeconfig.map(Path::to_owned), ..Status::default() };
    let checks =
        Box::pin(async { tokio::join!(status.gather(installation), check_health(installation, flags)) });
    let (outcome, mut report) = with_note_if_slow(checks).await;

    report.extend(status.local_problems(&report, outcome.as_ref().err().filter(|_| report.is_healthy())));
    installation.add_own_expiry(&mut report).await;
    status.finish(installation.local().ok(), report, outcome, flags)
}

/// Nothing is printed before the verdict, and a check may take long to fail.
async fn with_note_if_slow<T>(mut checks: impl Future<Output = T> + Unpin) -> T {
    if let Ok(outcome) = timeout(SLOW_AFTER, &mut checks).await {
        return outcome;
    }
    if std::io::stderr().is_terminal() {
        terminal::note!("still checking; a part of the cluster is slow to answer");
    }
    checks.await
}

/// For the end of `isopod up`, which they do not make fail. Prints nothing for a healthy cluster.
pub async fn print_problems(kubeconfig: &Path) {
    let checking = async {
        let client = client::connect(read_config(kubeconfig).await?)?;
        // The logs of pods that have just started are full of errors that pass.
        let checking = health::check(&client, None, why::Options { probe: false });
        anyhow::Ok(timeout(AFTER_START_TIMEOUT, checking).await??)
    };

    let report = checking.await.unwrap_or_else(Report::unchecked);
    if !report.is_healthy() {
        print_line!("");
        Broken::of(&report).print();
    }
}

async fn check_health(installation: &Installation, flags: Flags) -> Report {
    let connecting = async {
        if installation.local()?.is_worker() {
            return Ok(client::connect(config_on_agent(installation).await?)?);
        }
        anyhow::Ok(installation.client().await?)
    };

    match connecting.await.map_err(anyhow::Error::downcast::<Outage>) {
        Ok(client) if flags.without_logs => health::report(&client).await,
        Ok(client) => health::report_with_logs(&client).await,
        Err(Ok(outage)) => Report::of_outage(outage.into_step()),
        Err(Err(error)) => Report::unchecked(format!("{error:#}")),
    }
}

impl Status {
    /// What the API does not show. `unexplained` is an error of [`Status::gather`] that no other problem accounts for.
    fn local_problems(&self, report: &Report, unexplained: Option<&anyhow::Error>) -> Vec<Step> {
        let name = self.server.as_ref().and_then(|machine| machine.name.as_deref()).unwrap_or("this machine");
        let step = |verdict, text: &str| Step {
            verdict,
            ..Step::broken(LOCAL_CAUSE, Object::new("Node", None, name), format!("On {name}: {text}"))
        };

        let of_address = self.server.iter().flat_map(|machine| &machine.problems);
        let mut steps = Vec::from_iter(of_address.map(|text| step(Verdict::Broken, text)));
        // An agent's credentials still reach the servers then.
        if self.api_server.is_some() && self.server.as_ref().is_some_and(|machine| !machine.running) {
            steps.push(step(Verdict::Broken, "Isopod is not running"));
        }
        for finding in self.cluster.iter().flat_map(|cluster| cluster.findings_beyond(report)) {
            match finding {
                Finding::Works(_) | Finding::Note(_) => {}
                Finding::Unknown(text) => steps.push(step(Verdict::Unknown, text)),
                Finding::Problem(text) => steps.push(step(Verdict::Broken, text)),
            }
        }

        steps.extend(unexplained.map(|error| step(Verdict::Unknown, &format!("{error:#}"))));
        steps
    }

    /// Prints the verdict and the details, and decides the exit code.
    fn finish(
        mut self,
        local: Option<&Local>,
        report: Report,
        outcome: Result<()>,
        flags: Flags,
    ) -> Result<()> {
        // A user without credentials, such as one who has left out sudo, has learned nothing about the cluster.
        let lacks_credentials = report.problems().any(|problem| problem.step.cause == Some("no-kubeconfig"));
        if lacks_credentials && outcome.is_err() && !flags.output.is_json() {
            return outcome;
        }

        let broken = Broken::of(&report);
        if !flags.output.is_json() {
            broken.print();
            print_line!("");
            self.print_summary(local);
            self.print_details(local, flags.verbose);
            tasks::print(&report.tasks, flags.verbose);
            self.print_lines_for_scripts(&broken);
        }
        self.broken = Some(broken);

        let problems = report.problems().count();
        let unread = terminal::names(&report.overview.unread);
        self.health = Some(report);
        self.error = outcome.as_ref().err().map(|error| format!("{error:#}"));
        flags.output.print(&self, String::new)?;
        outcome?;

        if flags.check {
            ensure!(problems == 0, "the cluster has {}", terminal::count(problems, "problem"));
            ensure!(
                unread.is_empty(),
                "not checked, as you cannot read them: {unread}. Run this on a server"
            );
        }
        Ok(())
    }

    fn print_summary(&self, local: Option<&Local>) {
        let Some(((control_plane, cluster), local)) =
            self.api_server.as_ref().zip(self.cluster.as_ref()).zip(local)
        else {
            return;
        };

        print_section("applications", &cluster.applications);
        match &cluster.backups[..] {
            // An agent may not read the backups' status.
            [] if !local.is_worker() => {
                print_section("backups", ["off (turn them on with --backup-repository)"])
            }
            lines => print_section("backups", lines),
        }
        print_section("free space", [summary::free_space(&local.first().data_dir)]);
        print_section("certificates", summary::certificates(&control_plane.members));
        print_section("version", [summary::version(&control_plane.version)]);

        let servers: Vec<_> = control_plane.members.iter().map(|server| server.name.as_str()).collect();
        print_section("servers", summary::names(&servers).filter(|_| servers.len() > 1));
        print_section("nodes", summary::names(&cluster.node_names()));
    }

    fn print_details(&self, local: Option<&Local>, is_verbose: bool) {
        if let Some((machine, local)) = self.server.as_ref().zip(local) {
            machine.print(local, is_verbose);
        }
        if let Some(control_plane) = &self.api_server {
            control_plane.print(is_verbose);
        }
        if let Some(cluster) = &self.cluster {
            cluster.print(is_verbose);
        }
    }

    /// Scripts search for exactly these lines, which for a person only repeat the verdict.
    fn print_lines_for_scripts(&self, broken: &Broken) {
        if std::io::stdout().is_terminal() {
            return;
        }

        print_line!("");
        if self.api_server.as_ref().is_some_and(ControlPlane::is_ready) {
            print_line!("readyz      ok");
        }
        print_line!("broken      {}", broken.summary);
    }

    /// Keeps each part as soon as it is known, because the next one may fail.
    async fn gather(&mut self, installation: &Installation) -> Result<()> {
        let local = installation.local()?;
        let own_node = installation.readable_server()?.node();
        let machine = self.server.insert(ThisMachine::read(local.first(), own_node.node_name().ok()));

        let config = if local.is_worker() {
            config_on_agent(installation).await?
        } else {
            if !machine.running {
                // Its error says how the server has ended, which a refused connection does not.
                installation.client().await?;
            }
            installation.kube_config().await?
        };
        let reading = timeout(CONTROL_PLANE_TIMEOUT, ControlPlane::read(&config, machine.rehearsal));
        let control_plane = self.api_server.insert(reading.await.context("the API server does not answer")??);

        let client = client::connect(config.clone())?;
        let (members, cluster) = tokio::join!(
            timeout(CONTROL_PLANE_TIMEOUT, servers::list(&client)),
            timeout(
                CLUSTER_TIMEOUT,
                Box::pin(Cluster::read(local, &own_node, config, &control_plane.version))
            ),
        );
        control_plane.members = members.context("the API server does not list the servers")?;

        let cluster = self.cluster.insert(cluster.context("the checks of nodes and pods did not end")??);
        cluster.redundancy =
            Redundancy::read(local, &client, &control_plane.members, cluster.node_names().len()).await;
        cluster.read_releases(&client, &control_plane.members).await;
        Ok(())
    }
}

async fn config_on_agent(installation: &Installation) -> Result<kube::Config> {
    let local = installation.local()?;
    let path = Some(installation.kubeconfig_path()).filter(|path| path.exists());
    // Without the record, which `down` and a reboot delete, nothing names the kubelet's kubeconfig.
    let config = read_config(&path.unwrap_or_else(|| local.data_dir.join("pki/node.kubeconfig"))).await?;
    Ok(local.role().with_ready_server(config).await)
}

async fn read_config(path: &Path) -> Result<kube::Config> {
    let kubeconfig = client::kubeconfig::read(path).map_err(|error| {
        anyhow!("{error}. Is the cluster up (isopod up), and are you allowed to read it?")
    })?;
    Ok(client::kubeconfig::config(kubeconfig).await?)
}

/// Prints the first line beside the label, and the others below it.
fn print_section(label: &str, lines: impl IntoIterator<Item = impl Display>) {
    let mut lines = lines.into_iter();
    if let Some(first) = lines.next() {
        print_line!("{label:<14}{}", printable(&first.to_string()));
    }
    print_details(lines);
}

fn print_details(lines: impl IntoIterator<Item = impl Display>) {
    lines.into_iter().for_each(|line| print_line!("                {}", printable(&line.to_string())));
}
