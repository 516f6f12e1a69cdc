//! `isopod volume move`: stops the pods of claims, copies their volumes to another node, and lets the pods start there.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use volume_copy::client::{self, Archive, Download, Upload, exists};

use crate::api::{Api, PODS, VOLUMES, claim_path, controller, is_terminating, name, wait_until};
use crate::config::Config;
use crate::images;
use crate::lock::Lock;
use crate::output::{Progress, say};
use crate::rebind::{self, CONTROLLER_TIMEOUT, Journal};
use crate::volumes::{Volume, short_hash};

const SCHEDULING_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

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
}

pub fn move_volumes(config: &Config, api: &Api, options: &MoveOptions) -> Result<()> {
    let lock = Lock::take(api, config)?;
    rebind::complete(api, &lock)?;

    let target = api.ready_node(&options.to)?;
    let all: Vec<Volume> = api.list(VOLUMES)?.iter().filter_map(Volume::of).collect();
    let volumes = chosen(api, &all, options)?;
    if volumes.is_empty() {
        return Ok(());
    }
    check(api, &volumes, &all, &target)?;
    for volume in &volumes {
        if let Err(error) = copy_images(api, volume, &options.to) {
            say!("warning: cannot copy the imported images for {volume} to {}: {error:#}", options.to);
        }
    }

    let suffix = format!("-{}", &short_hash(&[&jiff::Timestamp::now().to_string()])[..6]);
    let moved = Move { api, lock: &lock, volumes: &volumes, target: &target, suffix }.run();
    match (moved, rebind::complete(api, &lock)) {
        (Ok(()), completed) => completed?,
        (Err(error), Ok(())) => return Err(error.context("the move failed, and the pods start again")),
        (Err(error), Err(also)) => {
            bail!("{error:#}. Also: {also:#}. The pods stay stopped until you repeat the command")
        }
    }

    for volume in &volumes {
        say!("moved {volume} from {} to {}", volume.node(), options.to);
    }
    let scheduled = wait_until("they are scheduled", SCHEDULING_TIMEOUT, || {
        Ok(users(api, &volumes)?.iter().all(|pod| pod["spec"]["nodeName"] == options.to))
    });
    scheduled.with_context(|| {
        format!("the pods have not followed; see isopod why, or move back with --to {}", volumes[0].node())
    })
}

fn chosen(api: &Api, all: &[Volume], options: &MoveOptions) -> Result<Vec<Volume>> {
    let mut chosen = Vec::new();
    for written in &options.claims {
        let (namespace, name) = match written.split_once('/') {
            Some(("pvc" | "persistentvolumeclaim", name)) => (&*options.namespace, name),
            parts => parts.unwrap_or((&options.namespace, written)),
        };
        let claim = api
            .get(&claim_path(namespace, name)?)?
            .with_context(|| format!("there is no claim {namespace}/{name}"))?;
        ensure!(
            !is_terminating(&claim),
            "the claim {namespace}/{name} is being deleted, and would go as soon as its pods stop"
        );
        let volume = all.iter().find(|volume| {
            claim["spec"]["volumeName"] == volume.name() && volume.claim() == (namespace, name)
        });
        let volume = volume
            .with_context(|| format!("the claim {namespace}/{name} is not bound to a local-path volume"))?;
        ensure!(
            controller(&claim).is_none_or(|owner| owner["kind"] != "Pod"),
            "the claim {volume} belongs to a pod, and would be deleted with it"
        );

        if volume.node() == options.to {
            say!("{volume} is on {} already", options.to);
        } else if !chosen.contains(volume) {
            chosen.push(volume.clone());
        }
    }
    Ok(chosen)
}

/// Refuses, before any pod is stopped, what cannot work.
fn check(api: &Api, volumes: &[Volume], all: &[Volume], target: &Value) -> Result<()> {
    ensure!(
        target["spec"]["unschedulable"] != true,
        "node {} is cordoned, so no pod would start there",
        name(target)
    );
    for pod in users(api, volumes)? {
        if let Some(why) = rebind::obstacle(&pod, target) {
            bail!("{why}");
        }
        for other in all.iter().filter(|other| {
            other.is_used_by(&pod) && other.node() != name(target) && !volumes.contains(other)
        }) {
            let claim = api.get(&claim_path(other.claim().0, other.claim().1)?)?.unwrap_or_default();
            ensure!(
                claim["spec"]["volumeName"] != other.name(),
                "the pod {} also uses {other}. Name that claim too",
                name(&pod)
            );
        }
    }

    for volume in volumes {
        let remedy = || format!("cannot read {volume}. If its files are lost, see isopod backup restore");
        let is_there = exists(api.connect(volume.node()).with_context(remedy)?, Path::new(volume.path()))?;
        ensure!(is_there, "{}: {} is missing on {}", remedy(), volume.path(), volume.node());
    }
    // Any answer shows that the target can take volumes.
    exists(api.connect(name(target))?, Path::new(volumes[0].path()))?;
    Ok(())
}

/// Gives the target the imported images that the volume's pods run.
fn copy_images(api: &Api, volume: &Volume, target: &str) -> Result<()> {
    let pods = users(api, std::slice::from_ref(volume))?;
    let present = client::images(api.connect(volume.node())?)?;
    let mut names = present.with_context(|| format!("upgrade Isopod on {}", volume.node()))?.imported;
    names.retain(|image| pods.iter().any(|pod| images::is_used_by(image, pod)));

    let names = images::lacking(api, target, names)?;
    if names.is_empty() {
        return Ok(());
    }
    let mut download = Download::images(api.connect(volume.node())?, names.clone())?;
    images::import(api, target, &names, download.next_archive()?.content)
}

fn users(api: &Api, volumes: &[Volume]) -> Result<Vec<Value>> {
    let mut pods = api.list(PODS)?;
    pods.retain(|pod| volumes.iter().any(|volume| volume.is_used_by(pod)));
    Ok(pods)
}

struct Move<'a> {
    api: &'a Api,
    lock: &'a Lock,
    volumes: &'a [Volume],
    target: &'a Value,
    /// Tells this attempt's directories from those of earlier ones, which are out of date.
    suffix: String,
}

impl Move<'_> {
    /// The journal leads back to the old node until the last step, which turns it towards the new one.
    fn run(&self) -> Result<()> {
        let abandoned_copy = |volume: &Volume| {
            let path = Path::new(volume.path()).with_file_name(volume.new_directory(&self.suffix));
            self.released(&volume.placed(self.target, &path))
        };
        let released = self.volumes.iter().map(abandoned_copy).collect();
        let mut journal = Journal { volumes: self.volumes.to_vec(), released, pods: Vec::new() };
        journal.save(self.api, self.lock)?;

        self.stop_pods(&mut journal)?;

        journal.volumes = self.volumes.iter().map(|volume| self.copy(volume)).collect::<Result<_>>()?;
        journal.released = self.volumes.iter().map(|volume| self.released(volume)).collect();
        journal.save(self.api, self.lock)
    }

    /// Their controllers' new pods wait for the claims, so no workload has to be scaled down.
    fn stop_pods(&self, journal: &mut Journal) -> Result<()> {
        for volume in self.volumes {
            rebind::withdraw(self.api, volume)?;
            let claim = claim_path(volume.claim().0, volume.claim().1)?;
            wait_until(&format!("the claim {volume} takes no pods"), CONTROLLER_TIMEOUT, || {
                Ok(self.api.require(&claim)?["status"]["phase"] != "Bound")
            })?;
        }

        let mut pods = users(self.api, self.volumes)?;
        pods.retain(|pod| pod["spec"]["nodeName"].is_string());
        journal.pods = pods.iter().filter(|pod| controller(pod).is_none()).cloned().collect();
        journal.save(self.api, self.lock)?;

        for pod in &pods {
            say!("stopping the pod {}. If this command is interrupted, repeat it", name(pod));
            self.api.delete_pod(pod, None)?;
        }
        pods.iter().try_for_each(|pod| rebind::await_deletion(self.api, pod))
    }

    fn copy(&self, volume: &Volume) -> Result<Volume> {
        let label = volume.to_string();
        let mut download =
            Download::volumes(self.api.connect(volume.node())?, vec![volume.path().into()], Vec::new())?;
        let Archive { bytes, content: mut archive, .. } =
            download.next_archive().with_context(|| format!("cannot read {volume}"))?;
        let upload = Upload { name: &volume.new_directory(&self.suffix), bytes, capacity: volume.capacity() };
        let placed = upload
            .send(self.api.connect(name(self.target))?, &mut Progress::new(&mut archive, &label, bytes));
        let placed = placed.with_context(|| format!("cannot copy {volume} to {}", name(self.target)))?;

        let report = archive.report().with_context(|| format!("{} exists already", placed.path.display()))?;
        ensure!(
            !report.in_use && report.inconsistent.is_none(),
            "something on {} still uses {volume}",
            volume.node()
        );
        report.notes.iter().for_each(|note| say!("warning: {volume}: {note}"));
        Ok(volume.placed(self.target, &placed.path))
    }

    /// A second PersistentVolume for the directory, as if its claim had been deleted.
    fn released(&self, volume: &Volume) -> Volume {
        let mut released = volume.clone();
        released.0["metadata"]["name"] = format!("{}-left{}", volume.name(), self.suffix).into();
        released.0["spec"]["claimRef"]["uid"] = "moved".into();
        released
    }
}
