//! The rule from the other side: files return, and the images stay.

use application::databases::Wiring;
use application::image_names::{digest_in, pinned};
use application::{Application, Readiness, advice};
use client::JsonApi;
use jiff::Timestamp;
use journal::Place;
use journal::updates::ImageChange;
use terminal::command;

use super::{Downgrade, Usage};
use crate::error::Error;

/// Finds an image that would start on files which are about to return to `places`, and that is older than an image
/// which had used those files. `saved` is the time from which the files are. `None` stands for a deleted volume's
/// files, which any earlier image may have used.
///
/// The images that count are those of the applications that write to the places, or use such an application as their
/// database. Stopped workloads do not count.
pub async fn find_on_files(
    kube: &kube::Client,
    places: &[Place],
    saved: Option<Timestamp>,
) -> Result<Option<Downgrade>, Error> {
    if places.is_empty() {
        return Ok(None);
    }
    let api = &JsonApi::new(kube.clone());
    let journal = crate::read_journal(api).await?;
    let listing = application::list(api, None).await?;

    let is_owner = |own: &&Application| {
        own.data.iter().any(|data| data.is_written() && places.iter().any(|place| data.is_in(place)))
    };
    let (mut users, others): (Vec<&Application>, Vec<&Application>) =
        listing.applications.iter().partition(is_owner);
    let mut wiring = Wiring::default();
    if users.iter().flat_map(|owner| &owner.parts).any(|part| part.kind == "Service") {
        wiring.read(api, &others).await?;
    }
    let clients: Vec<&Application> = others
        .into_iter()
        .filter(|client| users.iter().any(|owner| wiring.uses_database(client, owner)))
        .collect();
    users.extend(clients);

    for application in users {
        let present = present_images(application);
        let mut usage = Usage::read(kube, &journal, application, &present).await?;
        if saved.is_none() {
            usage.expect_deleted_volumes();
        }
        if let Some(downgrade) = usage.downgrade_at(&present, saved.unwrap_or(Timestamp::MAX)) {
            return Ok(Some(Downgrade {
                undo_command: usage.redo_command(&journal, application, saved),
                ..downgrade
            }));
        }
    }
    Ok(None)
}

/// The images that the application's workloads start, each with the digest that its pods run.
fn present_images(application: &Application) -> Vec<ImageChange> {
    let mut images = Vec::new();
    for workload in application.workloads.iter().filter(|own| own.readiness < Readiness::Stopped) {
        for container in workload.images.iter().filter(|container| !container.is_isopods_own()) {
            let running = container.digests.first().filter(|_| digest_in(&container.image).is_none());
            let image = running
                .map_or_else(|| container.image.clone(), |digest| pinned(&container.image, digest, true));
            images.push(ImageChange {
                kind: workload.object.kind.clone(),
                name: workload.object.name.clone(),
                container: container.container.clone(),
                old: image.clone(),
                new: image,
            });
        }
    }
    images
}

impl Usage {
    /// The command that undoes the undo which has replaced the files of the time `saved`, if an undo has.
    fn redo_command(
        &self,
        journal: &journal::Journal,
        application: &Application,
        saved: Option<Timestamp>,
    ) -> Option<String> {
        let undo = journal.entry(&self.saved.iter().find(|own| Some(own.time) == saved)?.change)?;
        matches!(undo.work, journal::Work::Undo { .. }).then(|| {
            advice::isopod(command!("undo -n", application.namespace, application.name, "--change", undo.id))
        })
    }
}

impl Downgrade {
    /// The message that refuses to restore the files for which [`find_on_files`] has found this downgrade.
    pub fn refuse_files(&self) -> String {
        let together = self.undo_command.as_ref();
        let together =
            together.map(|command| format!("\nTo bring back the files with their images, run: {command}"));
        format!(
            "nothing was changed: {self} that would return. First install {} again. Or stop {}, and start it only \
             with that image{}",
            terminal::printable(&self.newer),
            self.workload,
            together.unwrap_or_default()
        )
    }
}
