//! Decides which of a project's new volumes start with the files that Docker or Podman has for them.
//!
//! No service starts on an empty volume beside an engine's volume, unless the user has asked for that: with
//! `--empty-volumes`, or by removing the volume here after the engine's last write to its own.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{self, PersistentVolumeClaim};
use serde_json::{Map, Value, json};

use super::bind_sources;
use super::changes::find_live;
use super::project::Namespace;
use super::volumes::COPYING;
use crate::engine_volumes::{DATA_DIRECTORIES, EngineVolume, Engines, Search, State, Wanted};
use crate::model::{Claim, Facts, Plan};
use crate::names::{EXTERNAL, REMOVED_PREFIX, anonymous_claim, replicas_claim};
use crate::object::{Meta, Object};
use crate::selection::Services;

const START_EMPTY: &str = "To start without those files, pass --empty-volumes";

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Filling {
    /// Copy Docker's or Podman's volumes into new ones even after down --volumes, or if the engine does not answer
    #[arg(long)]
    copy_volumes: bool,
    /// Start new volumes without the files that Docker or Podman has for them
    #[arg(long, conflicts_with = "copy_volumes")]
    empty_volumes: bool,
}

/// The volumes to copy, by the name of their claim. Only a claim of several replicas gets more than one.
pub type Copies = BTreeMap<String, Vec<EngineVolume>>;

/// A sentence for each copy, for a dry run.
pub fn steps(copies: &Copies) -> impl Iterator<Item = String> {
    copies.iter().flat_map(|(claim, volumes)| {
        volumes.iter().map(move |volume| format!("Copy {volume} into the volume {claim}."))
    })
}

/// The annotations by which the namespace remembers that the user removes these claims now.
pub fn removal_records(claims: &[PersistentVolumeClaim]) -> Map<String, Value> {
    let lasting = claims.iter().filter(|claim| !claim.is_one_off() && claim.annotation(COPYING).is_empty());
    lasting.map(|claim| (format!("{REMOVED_PREFIX}{}", claim.name()), json!(Timestamp::now()))).collect()
}

/// When the user last removed this volume. `record` is the Namespace object.
fn removed_at(record: &v1::Namespace, claim: &Claim) -> Option<Timestamp> {
    let names = match &claim.anonymous {
        Some(volume) => vec![
            anonymous_claim(&volume.service, &volume.target),
            replicas_claim(&volume.service, &volume.target),
        ],
        None => vec![claim.object.name().to_owned()],
    };
    names.iter().filter_map(|name| record.annotation(&format!("{REMOVED_PREFIX}{name}")).parse().ok()).max()
}

/// The search for the sources of a plan's new claims.
pub struct Finder<'a> {
    pub namespace: &'a Namespace,
    /// The Namespace object.
    pub record: &'a v1::Namespace,
    pub facts: &'a Facts,
    pub filling: Filling,
    /// The services whose anonymous volumes are meant to be new, as with `up -V`.
    pub renewed: Services,
    pub is_dry_run: bool,
}

impl Finder<'_> {
    /// Changes no object of the project. Fails if a claim would start without files that an engine has for it.
    pub async fn find(&self, plan: &Plan) -> Result<Copies> {
        let Filling { copy_volumes, empty_volumes } = self.filling;
        ensure!(self.facts.is_local || !copy_volumes, "--copy-volumes must run on the project's node");

        let engines: LazyLock<Engines> = LazyLock::new(Engines::survey);
        let mut copies = Copies::new();
        let mut unmatched = Vec::new();
        for claim in &plan.claims {
            let name = claim.object.name();
            let live = find_live::<Object>(&self.namespace.api, &claim.object).await?;
            if live.as_ref().is_some_and(|live| live.annotation(COPYING).is_empty()) {
                if copy_volumes {
                    terminal::note!("note: volume {name}: it exists already, so nothing is copied into it");
                }
                continue;
            }

            if let Some(wanted) = self.wanted(claim, plan).filter(|_| !empty_volumes) {
                ensure!(
                    !copy_volumes || !engines.is_empty(),
                    "--copy-volumes: neither Docker nor Podman answers"
                );
                let removed = removed_at(self.record, claim).filter(|_| !copy_volumes && live.is_none());
                let rules = Rules { claim, is_local: self.facts.is_local, is_forced: copy_volumes, removed };

                let chosen = rules.choose(engines.search(&wanted));
                let chosen = chosen.with_context(|| format!("nothing was changed: volume {name}"))?;
                if !chosen.is_empty() {
                    copies.insert(name.to_owned(), chosen);
                    continue;
                }

                ensure!(
                    live.is_none(),
                    "volume {name}: its copy is incomplete, and the original cannot be found. {START_EMPTY}"
                );
                unmatched.extend(claim.docker_name.as_deref().filter(|_| removed.is_none()));
            }

            ensure!(
                claim.object.annotation(EXTERNAL).is_empty(),
                "volume {name}: external: no project on this node has it. Run up in the project that defines it, or on \
                 the node whose Docker has it, or create the claim"
            );
        }

        if copy_volumes {
            unmatched.iter().for_each(|name| terminal::note!("note: there is no volume {name} to copy"));
        }
        if !self.facts.is_local && !self.is_dry_run && !unmatched.is_empty() {
            self.check_other_machine(&unmatched).await?;
        }
        Ok(copies)
    }

    /// What an engine may have for a new claim.
    fn wanted<'a>(&'a self, claim: &'a Claim, plan: &Plan) -> Option<Wanted<'a>> {
        let Some(volume) = &claim.anonymous else { return claim.docker_name.as_deref().map(Wanted::Named) };
        let (service, target) = (&volume.service, &volume.target);

        // The first replica gets the files that the service has had here while it ran alone.
        let single = anonymous_claim(service, target);
        let is_scaled_up =
            volume.is_per_replica && plan.claims.iter().any(|other| other.object.name() == single);

        let project = &self.namespace.project;
        (!is_scaled_up && !self.renewed.contains(service)).then_some(Wanted::Anonymous {
            project,
            service,
            target,
        })
    }

    /// Fails if the node, which is another machine, has a volume with one of these names in an engine's usual place.
    async fn check_other_machine(&self, names: &[&str]) -> Result<()> {
        let node = self.facts.settings.node.as_deref().unwrap_or_default();
        let existing = async |paths: Vec<String>| {
            let found = bind_sources::existing_directories(self.namespace, node, paths).await;
            found.with_context(|| format!("look for Docker's volumes on the node {node}. {START_EMPTY}"))
        };

        let stores = existing(DATA_DIRECTORIES.map(|(_, path)| format!("{path}/volumes")).into()).await?;
        let paths = stores.iter().flat_map(|store| names.iter().map(move |name| format!("{store}/{name}")));
        let volumes = existing(paths.collect()).await?;
        ensure!(
            volumes.is_empty(),
            "nothing was changed: the node {node} has {}. Run this first up on that node, which copies the files. \
             {START_EMPTY}",
            terminal::names(&volumes)
        );
        Ok(())
    }
}

/// What decides about the copy into one new claim.
struct Rules<'a> {
    claim: &'a Claim,
    /// Whether the project's node is this machine.
    is_local: bool,
    /// Whether the user has passed `--copy-volumes`.
    is_forced: bool,
    /// When the user removed the claim's predecessor.
    removed: Option<Timestamp>,
}

impl Rules<'_> {
    /// The volumes to copy; none if the claim starts empty.
    fn choose(&self, Search { mut found, failure }: Search) -> Result<Vec<EngineVolume>> {
        if let Some(removed) = self.removed {
            let is_stale = |volumes: &mut Vec<EngineVolume>| {
                !volumes.iter().any(|volume| volume.has_changed_since(removed))
            };
            for stale in found.extract_if(.., is_stale) {
                terminal::note!(
                    "note: volume {}: it starts empty, because you have removed it. After down --volumes, only \
                     up --copy-volumes copies {} again",
                    self.claim.object.name(),
                    stale[0]
                );
            }
        }

        if let [one, two, ..] = &found[..]
            && !self.is_forced
        {
            bail!(
                "both {} and {} have files for it. To copy the first, pass --copy-volumes. {START_EMPTY}",
                one[0].directory.display(),
                two[0].directory.display()
            );
        }
        let Some(mut volumes) = found.into_iter().next() else {
            return match failure.filter(|_| self.is_local && self.removed.is_none()) {
                None => Ok(Vec::new()),
                Some(error) => bail!(
                    "Docker or Podman may have files for it, but cannot be searched ({error:#}). Use sudo, and check \
                     that the engine answers. {START_EMPTY}"
                ),
            };
        };

        if !self.claim.anonymous.as_ref().is_some_and(|volume| volume.is_per_replica) {
            volumes.truncate(1);
        }
        if let Some(obstacle) = volumes.iter().find_map(|volume| self.obstacle(volume)) {
            bail!("{obstacle}. {START_EMPTY}");
        }
        Ok(volumes)
    }

    /// Why `volume` cannot be copied, and what to do about that.
    fn obstacle(&self, volume: &EngineVolume) -> Option<String> {
        let engine = volume.engine;
        Some(match if self.is_local { volume.state } else { State::Elsewhere } {
            State::Idle => return None,
            State::Unanswered if self.is_forced => return None,
            State::InUse => {
                format!("a running container uses {volume}. Stop it first: {} compose stop", engine.program())
            }
            State::Unanswered => format!(
                "{engine} does not answer, so a container may still use {}. Start {engine}, or pass --copy-volumes \
                 if none does",
                volume.directory.display()
            ),
            State::Rootless => format!(
                "{volume} is rootless, so a copy would have the wrong owners. Export its files, and bring them in \
                 with isopod compose cp"
            ),
            State::NoDirectory => format!(
                "{volume} is not a plain directory, so it cannot be copied. Give its driver_opts in the file, or \
                 use a bind mount"
            ),
            State::Elsewhere => {
                format!("{volume} can be copied only on a node that has its files. Run this first up there")
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;
    use crate::testing::{self, typed};

    fn named_claim() -> Claim {
        let object = Object::new("v1", "PersistentVolumeClaim", "shop", "data", json!({}));
        Claim { object, docker_name: Some("shop_data".into()), anonymous: None }
    }

    #[test]
    fn a_new_volume_is_copied_or_refused_unless_it_was_removed_on_purpose() {
        let directory = tempfile::tempdir().unwrap();
        let claim = &named_claim();
        let first = Rules { claim, is_local: true, is_forced: false, removed: None };
        let forced = Rules { is_forced: true, ..first };
        let from_laptop = Rules { is_local: false, ..first };
        let removed = Rules { removed: Some(Timestamp::MAX), ..first };
        let removed_before_write = Rules { removed: Some(Timestamp::UNIX_EPOCH), ..first };

        for (case, rules, states, is_hidden, expected) in [
            ("no engine has it", &first, &[][..], false, "empty"),
            ("idle", &first, &[State::Idle], false, "copied"),
            ("in use", &first, &[State::InUse], false, "refused"),
            ("in use, with the flag", &forced, &[State::InUse], false, "refused"),
            ("stopped engine", &first, &[State::Unanswered], false, "refused"),
            ("stopped engine, with the flag", &forced, &[State::Unanswered], false, "copied"),
            ("rootless", &first, &[State::Rootless], false, "refused"),
            ("a plugin's", &first, &[State::NoDirectory], false, "refused"),
            ("in two engines", &first, &[State::Idle, State::Idle], false, "refused"),
            ("engine closed to the user", &first, &[], true, "refused"),
            ("on the laptop", &from_laptop, &[State::Idle], false, "refused"),
            ("the laptop's engine is closed", &from_laptop, &[], true, "empty"),
            ("removed", &removed, &[State::Idle], false, "empty"),
            ("Docker has written since", &removed_before_write, &[State::Idle], false, "copied"),
        ] {
            let volume = |&state| EngineVolume {
                engine: Engine::DOCKER,
                name: "shop_data".into(),
                directory: directory.path().to_owned(),
                replica: 0,
                state,
            };
            let found = states.iter().map(|state| vec![volume(state)]).collect();
            let failure = is_hidden.then(|| anyhow::anyhow!("permission denied"));

            let outcome = match rules.choose(Search { found, failure }) {
                Ok(volumes) if volumes.is_empty() => "empty",
                Ok(_) => "copied",
                Err(_) => "refused",
            };
            assert_eq!(outcome, expected, "{case}");
        }
    }

    #[test]
    fn a_removal_is_recorded_and_its_stored_form_is_read() {
        let time = "2027-01-09T16:00:00.5Z";
        let stored = typed(json!({"metadata": {"annotations": {"removed.compose.isopod.io/data": time}}}));
        assert_eq!(removed_at(&stored, &named_claim()), time.parse().ok());

        let unfinished = typed(json!({"metadata": {"name": "logs", "annotations": {COPYING: "true"}}}));
        let records = removal_records(&[testing::claim("data"), unfinished]);
        assert_eq!(records.keys().collect::<Vec<_>>(), ["removed.compose.isopod.io/data"]);
    }
}
