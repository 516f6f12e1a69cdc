//! `isopod volume move`: copies volumes to another node, stops their pods for the last changes, and lets them start there.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use application::advice;
use application::check::{Check, Promise};
use journal::lock::{Extent, Lock};
use journal::{Action, Entry, Journal, Place, Scope, Step, Work};
use recovery::connection::Connection;
use recovery::entry::OpenEntry;
use recovery::executor::{self, Executor, PlannedStep, Stop};
use recovery::projects::{self, is_service};
use recovery::rebind::{self, Rebinding, find_claim, users};
use recovery::roots::{Root, name_on_node};
use recovery::say;
use recovery::typed::{Node, PersistentVolume, Pod};
use recovery::volumes::{Volume, short_hash};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use serde_json::Value;
use terminal::{CommandLine, Consent, Progress, Steps, command};
use volume_copy::client::{self, Download, Upload, exists};
use volume_copy::listing::Listing;
use volume_copy::mirror::Mirror;
use volume_copy::source::Source;
use volume_copy::target::{NewVolume, Target};
use volume_copy::{DataLocation, Report};

use crate::application_data::{read_applications, scopes_of};
use crate::config::Config;
use crate::images;

#[derive(Clone, Debug, clap::Args)]
pub struct MoveOptions {
    /// Claims, as NAME or NAMESPACE/NAME; those of one pod must move together
    #[arg(required = true, value_name = "CLAIM")]
    pub claims: Vec<String>,
    /// Namespace of the claims
    #[arg(short, long, default_value = "default")]
    pub namespace: String,
    /// The node that gets the volumes
    #[arg(long, value_name = "NODE")]
    pub to: String,
    #[command(flatten)]
    pub consent: Consent,
}

impl MoveOptions {
    /// The namespace and name of a claim that is written as `NAME`, `pvc/NAME` or `NAMESPACE/NAME`.
    fn key_of<'a>(&'a self, written: &'a str) -> (&'a str, &'a str) {
        match written.split_once('/') {
            Some(("pvc" | "persistentvolumeclaim", name)) => (&self.namespace, name),
            parts => parts.unwrap_or((&self.namespace, written)),
        }
    }
}

/// Shows the plan and asks. Returns whether [`move_volumes`] should follow.
pub fn approve_move(api: &Connection, cluster: &str, options: &MoveOptions) -> Result<bool> {
    let to = &options.to;
    let mut steps = Vec::new();
    if rebind::is_pending(api)? {
        // Its PersistentVolumes may be missing, so nothing can be checked yet.
        steps.push("complete the move or restore that was interrupted, or wait for its end".to_owned());
        steps.push(format!("move {} to {to}, and restart the pods there", options.claims.join(", ")));
    } else {
        let (volumes, _) = prepare(api, options)?;
        steps.extend(volumes.iter().map(|volume| format!("copy {volume} from {} to {to}", volume.node())));
        for pod in users(api, &volumes)? {
            steps.push(format!(
                "stop the pod {}/{} for the last changes, and start it on {to}",
                pod.namespace(),
                pod.name()
            ));
        }
        for project in moving_projects(api, &volumes, to)? {
            steps.push(format!("restart all running services of the Compose project {project} on {to}"));
        }
        for volume in &volumes {
            let policy = volume.reclaim_policy();
            steps.push(format!(
                "release {} on {}, whose reclaim policy is {policy}",
                volume.path(),
                volume.node()
            ));
        }
    }
    options.consent.approve(cluster, &Steps::new("Move the volumes?", steps))
}

/// The volumes that must move, and the node that gets them.
fn prepare(api: &Connection, options: &MoveOptions) -> Result<(Vec<Volume>, Node)> {
    let target = api.ready_node(&options.to)?;
    let all: Vec<Volume> = api.list_all::<PersistentVolume>().wait()?.iter().filter_map(Volume::of).collect();
    let volumes = chosen(api, &all, options)?;
    let journal = Journal::load(api)?;
    let is_restoring =
        |volume: &&Volume| journal.unfinished_step(volume.name()).is_some_and(Step::has_changed);
    if let Some(volume) = volumes.iter().find(is_restoring) {
        bail!("the restore of {volume} is unfinished. Repeat it first");
    }
    if !volumes.is_empty() {
        refuse_obstacles(api, &volumes, &all, &target)?;
    }
    Ok((volumes, target))
}

/// Fails if an application that answered before the move does not answer after it.
pub fn move_volumes(config: &Config, api: &Connection, options: &MoveOptions) -> Result<()> {
    Check::around_blocking(api, Promise::NoWorse, None, |check| carry_out(config, api, check, options))
}

fn carry_out(config: &Config, api: &Connection, check: &Check, options: &MoveOptions) -> Result<()> {
    let scopes = scopes_of_claims(api, options)?;
    let extent = Extent::of_scopes(scopes.iter().cloned());
    let (_transfers, lock) = Lock::take_with_transfers(api, config.prepared_data_dir()?, &extent)?;
    options.claims.iter().try_for_each(|claim| check.cover(options.key_of(claim).0).wait())?;
    executor::clean_up(api, &lock)?;

    let (volumes, target) = prepare(api, options)?;
    if volumes.is_empty() {
        return Ok(());
    }

    let suffix = format!("-{}", &short_hash(&[&jiff::Timestamp::now().to_string()])[..6]);
    let moving = Move { api, lock: &lock, check, volumes: &volumes, target: &target, suffix };
    let mut entry = OpenEntry::open(api, moving.entry(scopes))?;
    let outcome = moving.run(&mut entry);

    // If the rebinding could not be completed, the entry stays open, and the servers keep trying.
    let can_close = entry.load().map(|stored| stored.can_be_closed());
    outcome.and(can_close.and_then(|can_close| if can_close { entry.close() } else { Ok(()) }))?;

    for volume in &volumes {
        say!("moved {volume} from {} to {}", volume.node(), options.to);
    }
    let back = command!("volume move", ..CommandLine::arguments(&volumes), "--to", volumes[0].node());
    check.offer_undo_command(format!("To undo the move, run: {}", advice::isopod(back)));
    Ok(())
}

/// The applications that use the claims. Their PersistentVolumes may be missing after an interrupted move.
fn scopes_of_claims(api: &Connection, options: &MoveOptions) -> Result<BTreeSet<Scope>> {
    let listing = read_applications(api)?;
    let keys = options.claims.iter().map(|claim| options.key_of(claim));
    let scopes = keys.flat_map(|(namespace, name)| {
        let place = Place { label: format!("{namespace}/{name}"), ..Place::default() };
        scopes_of(&listing, &place, namespace)
    });
    Ok(scopes.collect())
}

fn chosen(api: &Connection, all: &[Volume], options: &MoveOptions) -> Result<Vec<Volume>> {
    let mut chosen = Vec::new();
    for written in &options.claims {
        let (namespace, name) = options.key_of(written);
        let claim = find_claim(api, (namespace, name))?
            .with_context(|| format!("there is no claim {namespace}/{name}"))?;
        ensure!(
            !claim.is_terminating(),
            "the claim {namespace}/{name} is being deleted, and would go as soon as its pods stop"
        );
        let volume = all
            .iter()
            .find(|volume| claim.volume_name() == volume.name() && volume.claim() == (namespace, name));
        let volume = volume
            .with_context(|| format!("the claim {namespace}/{name} is not bound to a local-path volume"))?;
        ensure!(
            !claim.is_controlled_by("Pod"),
            "the claim {volume} belongs to a pod, and would be deleted with it"
        );

        if volume.node() == options.to {
            if !options.consent.is_json() {
                say!("{volume} is on {} already", options.to);
            }
        } else if !chosen.contains(volume) {
            chosen.push(volume.clone());
        }
    }
    Ok(chosen)
}

/// Refuses, before any pod is stopped, what cannot work.
fn refuse_obstacles(api: &Connection, volumes: &[Volume], all: &[Volume], target: &Node) -> Result<()> {
    ensure!(!target.is_cordoned(), "node {} is cordoned, so no pod would start there", target.name());
    let projects = moving_projects(api, volumes, target.name())?;
    for mut pod in users(api, volumes)? {
        if projects.contains(pod.namespace()) && is_service(&pod) && pod.controller().is_some() {
            pod.edit(|pod| pod.spec.get_or_insert_default().affinity = None);
        }
        if let Some(why) = rebind::obstacle(&pod, target) {
            bail!("{why}");
        }
        for other in all.iter().filter(|other| {
            other.is_used_by(&pod) && other.node() != target.name() && !volumes.contains(other)
        }) {
            let claim = find_claim(api, other.claim())?.unwrap_or_default();
            ensure!(
                claim.volume_name() != other.name(),
                "the pod {} also uses {other}. Name that claim too",
                pod.name()
            );
        }
    }

    for volume in volumes {
        let remedy = || format!("cannot read {volume}. If its files are lost, see isopod backup restore");
        let is_there = exists(api.connect(volume.node()).with_context(remedy)?, Path::new(volume.path()))?;
        ensure!(is_there, "{}: {} is missing on {}", remedy(), volume.path(), volume.node());
    }
    // Any answer shows that the target can take volumes.
    exists(api.connect(target.name())?, &Path::new("/").join(volumes[0].directory()))?;
    Ok(())
}

fn moving_projects(api: &Connection, volumes: &[Volume], target: &str) -> Result<BTreeSet<String>> {
    let all = api.list_all::<PersistentVolume>().wait()?;
    let bound: Vec<Volume> =
        all.iter().filter(|volume| volume.phase() == "Bound").filter_map(Volume::of).collect();
    let mut workloads = Workload::read_lasting(api)?;
    workloads.extend(Workload::among(&Vec::from_iter(projects::jobs(api)?.into_iter().map(Value::from)))?);
    projects::following(&workloads, volumes, &bound, target)
}

/// Gives the target the imported images that the volume's pods run, and the other services of their Compose project.
fn copy_images(api: &Connection, volume: &Volume, target: &str) -> Result<()> {
    let mut pods = api.list_all::<Pod>().wait()?;
    pods.retain(|pod| volume.is_used_by(pod) || is_service(pod) && pod.namespace() == volume.claim().0);
    let mut names = client::images(api.connect(volume.node())?)?.imported;
    names.retain(|image| pods.iter().any(|pod| images::is_used_by(image, pod)));

    let names = images::lacking(api, target, names)?;
    if names.is_empty() {
        return Ok(());
    }
    let mut download = Download::images(api.connect(volume.node())?, names.clone())?;
    images::import(api, target, &names, download.next_archive()?.content)
}

struct Move<'a> {
    api: &'a Connection,
    lock: &'a Lock,
    check: &'a Check,
    volumes: &'a [Volume],
    target: &'a Node,
    /// Tells this attempt's directories from those of earlier ones, which are out of date.
    suffix: String,
}

/// The volumes that leave one node, with their unfinished copies.
struct Transfer<'a> {
    volumes: Vec<&'a Volume>,
    source: Source,
    listings: Vec<Listing>,
    mirrors: Vec<Mirror>,
}

impl Transfer<'_> {
    fn send_changes(&mut self) -> Result<()> {
        for (number, mirror) in self.mirrors.iter_mut().enumerate() {
            let listing = &self.listings[number];
            let volume = self.volumes[number];
            let progress = Progress::bytes(&volume.to_string(), None);
            let advance = |bytes| progress.advance(bytes);
            let sent =
                mirror.update(listing, &mut self.source.contents(number, listing).with_progress(&advance));
            let bytes = sent.with_context(|| format!("cannot copy {volume}"))?;
            tracing::debug!(%volume, bytes, "sent a volume's changes to its new node");
        }
        Ok(())
    }

    /// Sends the last changes, once the pods are stopped. Returns the volumes in their new places.
    fn finish(mut self, target: &Node) -> Result<Vec<Volume>> {
        check_unused(self.volumes[0], &self.source.capture(&mut self.listings, false)?)?;
        self.send_changes()?;

        let mut moved = Vec::new();
        for ((volume, mirror), listing) in self.volumes.into_iter().zip(self.mirrors).zip(self.listings) {
            let placed = mirror.commit().with_context(|| format!("cannot copy {volume}"))?;
            listing.notes.iter().for_each(|note| say!("warning: {volume}: {note}"));
            moved.push(volume.placed(target, &placed.path));
        }
        Ok(moved)
    }
}

fn check_unused(volume: &Volume, report: &Report) -> Result<()> {
    ensure!(
        !report.in_use && report.inconsistent.is_none(),
        "something on {} still uses {volume}",
        volume.node()
    );
    Ok(())
}

impl Move<'_> {
    /// The move's entry in the journal.
    fn entry(&self, scopes: BTreeSet<Scope>) -> Entry {
        let claims = self.volumes.iter().map(Volume::to_string);
        let words = ["volume", "move", "--to", self.target.name()].map(str::to_owned);
        let command = words.into_iter().chain(claims).collect();

        Entry::new(
            Work::Move { claims: self.volumes.iter().map(Volume::to_string).collect() },
            command,
            scopes,
        )
    }

    fn run(&self, entry: &mut OpenEntry) -> Result<()> {
        let to = self.target.name();
        for volume in self.volumes {
            if let Err(error) = copy_images(self.api, volume, to) {
                say!("warning: cannot copy the imported images for {volume} to {to}: {error:#}");
            }
        }

        let nodes: BTreeSet<&str> = self.volumes.iter().map(Volume::node).collect();
        let begun: Result<Vec<_>> = nodes.into_iter().map(|node| self.begin(node)).collect();
        let begun = begun.context("the move failed before any pod was stopped")?;

        // Its claims take no pods while they have no PersistentVolumes, so no path has to be held.
        let roots: Vec<Root> = self.volumes.iter().cloned().map(Root::Volume).collect();
        let mut work = PlannedStep::new(
            Action::Move,
            entry.entry().command.clone(),
            roots.iter().collect(),
            Stop::NoPods,
        );
        work.step.part_of = Some(entry.entry().id.clone());
        Executor::on_server(self.api, self.check, self.lock).run(
            work,
            |_, _| Ok(()),
            |_| self.switch(entry, begun),
        )
    }

    /// Copies the volumes of one node while their pods run.
    fn begin(&self, node: &str) -> Result<Transfer<'_>> {
        let volumes: Vec<&Volume> = self.volumes.iter().filter(|volume| volume.node() == node).collect();
        let places = volumes.iter().map(|volume| DataLocation::Volume(volume.path().into())).collect();
        let (source, listings) = Source::open(self.api.connect(node)?, places)
            .with_context(|| format!("cannot read {}", volumes[0]))?;

        let mut mirrors = Vec::new();
        for (volume, listing) in volumes.iter().zip(&listings) {
            let upload =
                Upload { name: &self.directory(volume), bytes: listing.room(), capacity: volume.capacity() };
            let created = Target::new_volume(self.api.connect(self.target.name())?, &upload);
            match created.with_context(|| format!("cannot copy {volume} to {}", self.target.name()))? {
                NewVolume::Empty(target) => mirrors.push(Mirror::new(target)),
                NewVolume::Exists(placed) => bail!("{} exists already", placed.path.display()),
            }
        }

        let mut transfer = Transfer { volumes, source, listings, mirrors };
        transfer.send_changes()?;
        // The first copy may have taken hours.
        transfer.source.catch_up(&mut transfer.listings)?;
        transfer.send_changes()?;
        Ok(transfer)
    }

    fn directory(&self, volume: &Volume) -> String {
        name_on_node(volume, &volume.new_directory(&self.suffix))
    }

    /// Stops the pods, and sends the last changes.
    ///
    /// The saved rebinding leads back to the old node until the last step, which turns it towards the new one.
    fn switch(&self, entry: &mut OpenEntry, begun: Vec<Transfer<'_>>) -> Result<()> {
        let abandoned_copy = |volume: &Volume| {
            let path = Path::new(volume.path()).with_file_name(volume.new_directory(&self.suffix));
            self.released(&volume.placed(self.target, &path))
        };
        let released = self.volumes.iter().map(abandoned_copy).collect();
        let mut rebinding = Rebinding {
            part_of: Some(entry.entry().id.clone()),
            volumes: self.volumes.to_vec(),
            released,
            ..Rebinding::default()
        };
        let projects = moving_projects(self.api, self.volumes, self.target.name())?;
        rebinding.jobs = projects::running_jobs(self.api)?;
        rebinding.jobs.retain(|job| projects.contains(job.namespace()));
        rebinding.save(self.api, self.lock)?;

        rebind::stop_pods(self.api, self.lock, self.check, &mut rebinding)?;

        let mut moved = Vec::new();
        for transfer in begun {
            moved.extend(transfer.finish(self.target)?);
        }
        for volume in &mut rebinding.volumes {
            let found = moved.iter().find(|moved| moved.name() == volume.name());
            *volume = found.with_context(|| format!("{volume} was not copied"))?.clone();
        }
        for (old, new) in self.volumes.iter().zip(&rebinding.volumes) {
            if let Err(error) = self.copy_receipt(old, new) {
                say!("warning: failed to copy the record of whether {old} was restored: {error:#}");
            }
        }

        for job in &mut rebinding.jobs {
            job.edit(|job| {
                let pod = job.spec.get_or_insert_default().template.spec.get_or_insert_default();
                pod.affinity.get_or_insert_default().node_affinity =
                    Some(projects::affinity_for(self.target.name()));
            });
        }
        rebinding.projects = projects.into_iter().collect();
        rebinding.released = self.volumes.iter().map(|volume| self.released(volume)).collect();

        entry.begin_changes()?;
        rebinding.save(self.api, self.lock)
    }

    /// Without its receipt, a repeated restore or undo would replace the files of a claim that it has filled already.
    fn copy_receipt(&self, old: &Volume, new: &Volume) -> Result<()> {
        let listing = self.api.local_volumes(old.node())?;
        let Some(receipt) = listing.find(old.directory()).and_then(|listed| listed.receipt.as_deref()) else {
            return Ok(());
        };

        Ok(client::set_receipt(
            self.api.connect(new.node())?,
            DataLocation::Volume(new.path().into()),
            receipt,
        )?)
    }

    /// A second PersistentVolume for the directory, as if its claim had been deleted.
    fn released(&self, volume: &Volume) -> Volume {
        let mut released = volume.clone();
        released.0.edit(|object| {
            object.metadata.name = Some(format!("{}-left{}", volume.name(), self.suffix));
            object.spec.get_or_insert_default().claim_ref.get_or_insert_default().uid = Some("moved".into());
        });
        released
    }
}
