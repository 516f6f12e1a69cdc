//! Checks every machine before any of them changes, and leaves the new release unpacked there.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use erased::Sort;
use k8s_openapi::api::core::v1::Node;
use membership::members::Server;
use membership::version::{self, SERVER_LABEL};
use terminal::{command, count, note, size};
use tokio::sync::Semaphore;
use why::words;

use crate::batches::{self, ServingSets, is_ready};
use crate::config::Arguments;
use crate::fleet::Fleet;
use crate::machine::{Change, Machine, Release, Role};
use crate::package::{Contents, Format, Layout, Package};
use crate::plan::{Disk, Plan};
use crate::pods::{NAMESPACE, TargetNode};
use crate::remote::{Answer, Input, Remote};
use crate::scale::Scale;
use crate::session::Session;
use crate::summary;
use crate::undo_trials::{self, Trial};
use crate::waiting::{for_each, until};

/// The transfers share the command's line, so more would not be faster.
const TRANSFERS_AT_ONCE: usize = 4;
/// For sending a file over a slow line, or unpacking it on a slow disk.
const TRANSFER_LIMIT: Duration = Duration::from_secs(3600);
const UNPACK_LIMIT: Duration = Duration::from_secs(600);
/// How long a helper outlasts the latest deadline of a trial.
const IDLE_MARGIN: Duration = Duration::from_secs(30);

/// A machine that is to be checked.
struct Candidate {
    machine: Machine,
    /// Where its helper runs, and its kubelet's port. `None` if it is skipped or out of reach.
    node: Option<(TargetNode, i32)>,
}

/// What a machine has, and the file that it gets.
struct Inspection<'a> {
    found: Answer,
    format: Format,
    architecture: String,
    /// The files that fit the machine. It can use only one.
    files: Vec<(&'a Package, Contents)>,
}

impl Inspection<'_> {
    /// The file that must be sent to the machine, if any.
    fn needed_file(&self) -> Option<&Package> {
        let (package, contents) = self.files.first()?;
        (!is_installed(&self.found, contents)).then_some(*package)
    }
}

pub async fn run(session: &Session, packages: &[Package], arguments: &Arguments) -> Result<Plan> {
    let nodes: Vec<Node> = session.api.list_all().await.context("list the nodes")?;
    let members = session.members().await.context("list the servers")?;
    let mut candidates = list(&nodes, &members);
    if !candidates.iter().any(|candidate| candidate.machine.is_server()) {
        candidates.push(lone_server(session).await?);
    }
    skip(&mut candidates, &arguments.skip)?;

    let scale = Scale::of(candidates.iter().map(|candidate| &candidate.machine));
    let mut sets = ServingSets::default();
    if !scale.is_small() {
        sets = ServingSets::new(&nodes, &session.api.list_all().await.context("list the EndpointSlices")?);
    }

    let reachable = candidates.iter().filter(|candidate| candidate.node.is_some()).count();
    note!("checking {}", count(reachable, "machine"));
    if reachable > 0 {
        let on_trial = claim_all(session, &mut candidates, scale).await?;
        let mut obstacles = if arguments.consent.dry_run {
            let obstacle = "an interrupted upgrade is still at work there. Omit --dry-run, or wait";
            on_trial.into_iter().map(|name| (name, obstacle.to_owned())).collect()
        } else {
            let machines = candidates.iter().map(|candidate| &candidate.machine);
            let machines = machines.filter(|machine| on_trial.contains(&machine.name)).collect();
            end_earlier_trials(session, machines, scale, &sets).await
        };
        for Candidate { machine, .. } in &mut candidates {
            machine.obstacles.extend(obstacles.remove(&machine.name));
        }
    }

    let inspections = candidates.into_iter().map(async |Candidate { mut machine, node }| {
        let mut inspection = None;
        if node.is_some() && machine.obstacles.is_empty() {
            match inspect(session, &mut machine, packages).await {
                Ok(found) => inspection = Some(found),
                Err(error) => machine.obstacles.push(format!("{error:#}")),
            }
        }
        (machine, inspection)
    });
    let mut inspected = for_each(inspections).await;

    let files = inspected.iter().flat_map(|(_, inspection)| inspection).flat_map(|it| &it.files);
    let offered: Vec<Contents> = files.map(|(_, contents)| contents.clone()).collect();
    for (machine, inspection) in &mut inspected {
        let Some(Inspection { found, format, architecture, files }) = inspection else { continue };
        match &files[..] {
            [] if !has_release(found, architecture, &offered) => {
                machine.obstacles.push(missing_file(*format, architecture));
            }
            [(one, _), (other, _), ..] => {
                let (one, other, name) = (one.name(), other.name(), &machine.name);
                bail!(
                    "nothing was changed, as both {one} and {other} fit {name}. Name the files of one release"
                );
            }
            _ => {}
        }
    }

    // Sending takes long, and would be in vain.
    if inspected.iter().any(|(machine, _)| !machine.obstacles.is_empty()) {
        inspected.iter_mut().for_each(|(_, inspection)| *inspection = None);
    }
    let mut machines = check_all(session, inspected, scale).await;

    let members = session.members().await.context("list the servers")?;
    for machine in &mut machines {
        if members.iter().any(|member| member.leads && member.name == machine.name) {
            machine.role = Role::Leader;
        }
    }
    Ok(Plan { sets, ..Plan::new(machines, &members) })
}

/// The machines that run Isopod, with the obstacles that the API shows.
fn list(nodes: &[Node], members: &[Server]) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    let mut foreign = Vec::new();
    for node in nodes {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let status = node.status.clone().unwrap_or_default();
        let info = status.node_info.unwrap_or_default();
        let Some(version) = version::within(&info.kubelet_version) else {
            foreign.push(name);
            continue;
        };

        let member = members.iter().find(|member| member.name == name);
        let has_label = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(SERVER_LABEL));
        let role =
            if member.is_some() || has_label && members.is_empty() { Role::Server } else { Role::Agent };
        let mut machine = Machine::new(name, role, Some(version));

        if !is_ready(node) || member.is_some_and(|member| !member.answers) {
            let why = command!("isopod why", format!("node/{name}"));
            machine.obstacles.push(format!("it is off or not Ready. See {why}"));
        } else if member.is_some_and(|member| !member.votes) {
            machine.obstacles.push("it is still joining the servers".into());
        } else if !info.container_runtime_version.starts_with("containerd") {
            machine.obstacles.push("its runtime is not containerd, so it must be upgraded by hand".into());
        }

        let port = status.daemon_endpoints.and_then(|all| all.kubelet_endpoint).map_or(10250, |it| it.port);
        let place = TargetNode { node: name.to_owned(), architecture: info.architecture };
        candidates.push(Candidate { node: machine.obstacles.is_empty().then_some((place, port)), machine });
    }

    if !foreign.is_empty() {
        let verb = if foreign.len() == 1 { "does" } else { "do" };
        note!("leaving out {}, which {verb} not run Isopod", words::list(foreign));
    }

    for member in members {
        let name = if member.name.is_empty() { &member.url } else { &member.name };
        if !candidates.iter().any(|candidate| candidate.machine.name == *name) {
            candidates.push(without_kubelet(name, member.about.version.as_deref()));
        }
    }
    candidates
}

fn without_kubelet(name: &str, version: Option<&str>) -> Candidate {
    let mut machine = Machine::new(name, Role::Server, version);
    machine.obstacles.push("this server runs no pods, so it must be upgraded by hand".into());
    Candidate { machine, node: None }
}

/// A server that is neither a node nor a member of a replicated store.
async fn lone_server(session: &Session) -> Result<Candidate> {
    let info: k8s_openapi::apimachinery::pkg::version::Info = session.api.get_as("/version").await?;
    Ok(without_kubelet("server", version::within(&info.git_version)))
}

fn skip(candidates: &mut [Candidate], names: &[String]) -> Result<()> {
    for name in names {
        let found = candidates.iter_mut().find(|candidate| candidate.machine.name == *name);
        let candidate =
            found.with_context(|| format!("cannot skip {name}: the cluster has no such machine"))?;
        candidate.machine.is_skipped = true;
        candidate.machine.obstacles.clear();
        candidate.node = None;
    }
    Ok(())
}

/// Starts the helpers. Returns the machines on which an earlier command's trial or installation goes on.
async fn claim_all(
    session: &Session,
    candidates: &mut [Candidate],
    scale: Scale,
) -> Result<BTreeSet<String>> {
    let timeout = session.timeout();
    let longest_trial = timeout + scale.longest_delay();
    // A release that is still on trial may be unable to start the helper.
    let limit = if session.prepare().await? { longest_trial + timeout } else { timeout };

    let mut claims = Vec::new();
    for Candidate { machine, node } in candidates {
        let Some((place, port)) = node else { continue };
        let remote = session.add_remote(place.clone(), longest_trial + IDLE_MARGIN, scale.keep_interval());
        if claims.is_empty() {
            let refused = format!("nothing was changed. The upgrade needs privileged pods in {NAMESPACE}");
            remote.helper.check_admission(&session.api).await.context(refused)?;
        }

        let arguments = [port.to_string()];
        claims.push(async move {
            match until(limit, async || remote.ask("claim", &arguments).await).await {
                Ok(status) => {
                    remote.is_claimed.store(true, Ordering::Relaxed);
                    return status.get("order").map(|_| machine.name.clone());
                }
                Err(error) => machine.obstacles.push(format!("{error:#}")),
            }
            None
        });
    }
    Ok(for_each(claims).await.into_iter().flatten().collect())
}

/// Takes machines back from an interrupted trial, and returns the obstacles by machine. Such a trial is not taken over,
/// as the problems that it has caused would pass for earlier ones.
pub async fn end_earlier_trials(
    fleet: &impl Fleet,
    mut machines: Vec<&Machine>,
    scale: Scale,
    sets: &ServingSets,
) -> BTreeMap<String, String> {
    machines.order_by_key(|machine| std::cmp::Reverse((machine.role, machine.name.clone())));
    if !machines.is_empty() {
        let names = words::list(machines.iter().map(|machine| &machine.name));
        note!("{names}: ending what an interrupted upgrade has left");
    }

    let batches = batches::split(&machines, scale, sets).into_iter().map(|batch| {
        batch.into_iter().map(|machine| Trial { machine, from: None, patience: fleet.timeout() }).collect()
    });
    let outcomes = undo_trials::run(fleet, batches.collect()).await.into_iter();
    outcomes
        .filter_map(|(trial, status)| Some((trial.name().to_owned(), format!("{:#}", status.err()?))))
        .collect()
}

/// The checks that need no file on the machine. An error is an obstacle that prevents further checks.
async fn inspect<'a>(
    session: &Session,
    machine: &mut Machine,
    packages: &'a [Package],
) -> Result<Inspection<'a>> {
    let remote = session.remote(&machine.name)?;
    let found = until(session.timeout(), async || session.inspect(&machine.name).await).await?;
    machine.obstacles.extend(found.all("obstacle").map(str::to_owned));
    machine.role = if found.require("unit")? == "isopod.service" { Role::Server } else { Role::Agent };

    let format = if found.require("format")? == Format::Deb.name() { Format::Deb } else { Format::Tarball };
    let files = fitting_files(session, &remote, format, packages).await?;
    if let Some((package, contents)) = files.first()
        && !is_installed(&found, contents)
    {
        check_space(&found, package, contents)?;
    }
    Ok(Inspection { found, format, architecture: remote.place.architecture.clone(), files })
}

fn missing_file(format: Format, architecture: &str) -> String {
    match format {
        Format::Deb => format!("it has the Debian package, and so needs isopod_VERSION_{architecture}.deb"),
        Format::Tarball => {
            format!("it has no Debian package, and so needs isopod-VERSION-linux-{architecture}.tar.gz")
        }
    }
}

/// Whether a machine has completely installed the release of the files that are `offered` to the other machines.
///
/// Builds from source share a version, so the program decides wherever a file has the machine's architecture.
fn has_release(found: &Answer, architecture: &str, offered: &[Contents]) -> bool {
    let is_same = |contents: &Contents| {
        found.get("installed-version") == Some(contents.version.as_str())
            && (contents.architecture != architecture || is_installed(found, contents))
    };
    found.get("complete") == Some("yes") && !offered.is_empty() && offered.iter().all(is_same)
}

/// Whether a machine has completely installed the file's program, and so needs no file.
fn is_installed(found: &Answer, contents: &Contents) -> bool {
    let is_same = |digest: &str| found.get("installed-digest") == Some(digest);
    found.get("complete") == Some("yes") && contents.program_sha256.as_deref().is_some_and(is_same)
}

/// Runs [`check`] on all machines that have an inspection.
async fn check_all(
    session: &Session,
    inspected: Vec<(Machine, Option<Inspection<'_>>)>,
    scale: Scale,
) -> Vec<Machine> {
    let sent = inspected.iter().filter_map(|(machine, inspection)| {
        let package = inspection.as_ref()?.needed_file()?;
        Some((machine.name.as_str(), format!("{} ({})", package.name(), size(package.bytes))))
    });
    for group in summary::group(sent) {
        note!("{}: sending and checking {}", words::list(group.names), group.text);
    }

    let transfers = Semaphore::new(TRANSFERS_AT_ONCE);
    let total = inspected.iter().filter(|(_, inspection)| inspection.is_some()).count();
    let checked = Cell::new(0_usize);
    let checks = inspected.into_iter().map(async |(mut machine, inspection)| {
        let Some(inspection) = inspection else { return machine };
        if let Err(error) = check(session, &mut machine, inspection, &transfers).await {
            machine.obstacles.push(format!("{error:#}"));
        }

        checked.set(checked.get() + 1);
        if !scale.is_small() && checked.get().is_multiple_of(scale.batch_max()) {
            note!("checked {} of {total} machines", checked.get());
        }
        machine
    });
    for_each(checks).await
}

/// Unpacks the file on a machine that needs it, and adds the change and further obstacles to it.
async fn check(
    session: &Session,
    machine: &mut Machine,
    inspection: Inspection<'_>,
    transfers: &Semaphore,
) -> Result<()> {
    let Inspection { found, format, architecture, files } = &inspection;
    let remote = session.remote(&machine.name)?;
    let from = release(found, "installed")?;

    let to = match inspection.needed_file() {
        Some(package) => {
            let prepared =
                deliver(&remote, package, *format, transfers).await.with_context(|| package.name())?;
            machine.obstacles.extend(prepared.all("obstacle").map(str::to_owned));
            release(&prepared, "new")?
        }
        None => from.clone(),
    };
    machine.change = Some(Change {
        from,
        to,
        file: files.first().map(|(package, _)| package.name()).unwrap_or_default(),
        architecture: architecture.clone(),
        is_complete: found.get("complete") == Some("yes"),
    });
    if machine.work().is_none() {
        return Ok(());
    }

    if found.get("held").is_some() {
        machine.obstacles.push("the package is on hold. Run sudo apt-mark unhold isopod there".into());
    }
    // Otherwise the new release would get the blame.
    let probe = session.new_probe(&machine.name)?;
    until(session.timeout(), async || session.check_probe(&probe).await).await
}

fn release(answer: &Answer, prefix: &str) -> Result<Release> {
    let field = |name: &str| answer.require(&format!("{prefix}-{name}")).map(str::to_owned);
    Ok(Release { version: field("version")?, sha256: field("digest")?, kubernetes: field("kubernetes")? })
}

/// The files that have the machine's format and architecture.
async fn fitting_files<'a>(
    session: &Session,
    remote: &Remote,
    format: Format,
    packages: &'a [Package],
) -> Result<Vec<(&'a Package, Contents)>> {
    let architecture = &remote.place.architecture;
    let mut fitting = Vec::new();
    for package in packages {
        let contents = match (&package.layout, format) {
            (Layout::Tarball(contents), Format::Tarball) => contents.clone(),
            (Layout::Deb { description_bytes }, Format::Deb) => {
                let input = Input { path: &package.path, bytes: *description_bytes };
                describe(session, remote, input).await.with_context(|| package.name())?
            }
            _ => continue,
        };
        if contents.architecture == *architecture {
            fitting.push((package, contents));
        }
    }
    Ok(fitting)
}

async fn describe(session: &Session, remote: &Remote, input: Input<'_>) -> Result<Contents> {
    let arguments = [input.bytes.to_string()];
    let fields =
        until(session.timeout(), async || remote.run("describe", &arguments, Some(input)).await).await?;
    ensure!(fields.get("Package") == Some("isopod"), "it is not a package of Isopod");

    let kibibytes: u64 = fields.get("Installed-Size").and_then(|size| size.parse().ok()).unwrap_or_default();
    Ok(Contents {
        version: fields.require("Version")?.to_owned(),
        architecture: fields.require("Architecture")?.to_owned(),
        unpacked_bytes: kibibytes << 10,
        program_sha256: fields.require("Program-Sha256").ok().map(str::to_owned),
    })
}

/// The release is unpacked twice: for the trial, and by the installer.
fn check_space(found: &Answer, package: &Package, contents: &Contents) -> Result<()> {
    let disk = |name: &str| {
        let numbers: Result<Vec<u64>, _> = found.require(name)?.split(' ').map(str::parse).collect();
        let [device, total, free] = numbers?[..] else { bail!("it does not report its free space") };
        Ok(Disk { device, total_bytes: total << 10, free_bytes: free << 10 })
    };
    let (work, program) = (disk("work-disk")?, disk("program-disk")?);

    let for_trial = package.bytes + contents.unpacked_bytes;
    let missing = if work.device == program.device {
        work.shortfall(for_trial + contents.unpacked_bytes)
    } else {
        work.shortfall(for_trial).max(program.shortfall(contents.unpacked_bytes))
    };
    ensure!(missing == 0, "its disk is too full. Free {} for /usr/local and the program", size(missing));
    Ok(())
}

async fn deliver(
    remote: &Remote,
    package: &Package,
    format: Format,
    transfers: &Semaphore,
) -> Result<Answer> {
    let input = Input { path: &package.path, bytes: package.bytes };
    let arguments = [package.bytes.to_string(), package.sha256.clone()];
    let turn = transfers.acquire().await?;
    let mut attempts = 0;
    until(TRANSFER_LIMIT, async || {
        attempts += 1;
        remote
            .run("receive", &arguments, Some(input))
            .await
            .map_err(|setback| setback.final_if(attempts == 5))
    })
    .await?;
    drop(turn);

    let arguments = [format.name().to_owned()];
    until(UNPACK_LIMIT, async || remote.run("prepare", &arguments, None).await).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_is_sent_unless_its_program_is_known_to_be_completely_installed() {
        for (program, complete, is_sent) in [
            (Some("a"), "yes", false),
            (Some("a"), "no", true),
            (Some("b"), "yes", true),
            (None, "yes", true),
        ] {
            let found = Answer::parse(&format!("installed-digest=a\ncomplete={complete}"));
            let program_sha256 = program.map(str::to_owned);
            let contents = Contents {
                version: "0.5.0".into(),
                architecture: "amd64".into(),
                unpacked_bytes: 0,
                program_sha256,
            };
            assert_eq!(is_installed(&found, &contents), !is_sent, "{program:?} {complete}");
        }
    }

    #[test]
    fn a_machine_needs_no_file_only_if_it_has_the_release_of_the_other_files() {
        let file = |version: &str, architecture: &str, program: &str| Contents {
            version: version.into(),
            architecture: architecture.into(),
            unpacked_bytes: 0,
            program_sha256: Some(program.into()),
        };

        for (complete, offered, want) in [
            ("yes", vec![file("0.5.0", "amd64", "a")], true),
            ("yes", vec![file("0.5.0", "arm64", "b")], true),
            ("no", vec![file("0.5.0", "arm64", "b")], false),
            ("yes", vec![file("0.6.0", "arm64", "b")], false),
            ("yes", vec![file("0.5.0", "arm64", "b"), file("0.5.0", "amd64", "c")], false),
            ("yes", vec![], false),
        ] {
            let found =
                Answer::parse(&format!("installed-version=0.5.0\ninstalled-digest=a\ncomplete={complete}"));
            assert_eq!(has_release(&found, "amd64", &offered), want, "{complete} {offered:?}");
        }
    }

    #[test]
    fn machines_that_a_pod_cannot_reach_are_named_until_they_are_skipped() {
        let node = |name: &str, ready: &str, kubelet: &str| -> Node {
            let info = json!({"kubeletVersion": kubelet, "containerRuntimeVersion": "containerd://2.0.0"});
            let status = json!({"conditions": [{"type": "Ready", "status": ready}], "nodeInfo": info});
            client::view(&json!({"metadata": {"name": name}, "status": status})).unwrap()
        };
        let own = "v1.37.0+isopod.0.4.0";
        let nodes = [
            node("s1", "True", own),
            node("just-died", "True", own),
            node("off", "Unknown", own),
            node("kubeadm", "True", "v1.37.0"),
        ];
        let members = ["s1", "just-died", "no-kubelet"].map(|name| Server {
            name: name.into(),
            votes: true,
            answers: name != "just-died",
            ..Server::default()
        });

        let mut candidates = list(&nodes, &members);
        let summary = |candidates: &[Candidate]| {
            Vec::from_iter(candidates.iter().map(|Candidate { machine, node }| {
                format!("{} {:?} {} {}", machine.name, machine.role, machine.obstacles.len(), node.is_some())
            }))
        };
        assert_eq!(
            summary(&candidates),
            [
                "s1 Server 0 true",
                "just-died Server 1 false",
                "off Agent 1 false",
                "no-kubelet Server 1 false"
            ]
        );

        skip(&mut candidates, &["off".into()]).unwrap();
        assert_eq!(summary(&candidates)[2], "off Agent 0 false");
        assert!(skip(&mut candidates, &["misspelt".into()]).is_err());
    }
}
