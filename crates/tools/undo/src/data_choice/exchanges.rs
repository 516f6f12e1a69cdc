//! Finds the images that the plan of an undo exchanges, and the applications that they belong to.

use anyhow::Result;
use application::{Application, Listing, ObjectRef, Objects};
use changes::downgrade;
use changes::images::exchanged_images;
use journal::updates::ImageChange;
use recovery::object::{kind, name, namespace};
use recovery::recreate::outcome::is_workload;
use serde_json::Value;

use super::DataSurvey;

const DELETED: &str = "Saved data returns only to an application that exists with its volumes. First restore it as it \
    was at its deletion, without --to, and then undo the update";
const DEPLOYED: &str = "Its controller sets the images, so no data can return with them";

/// The images that an undo exchanges in one application.
pub struct Exchange {
    pub application: Application,
    pub images: Vec<ImageChange>,
    /// Why no data can return in the same undo, as a clause.
    pub obstacle: Option<&'static str>,
}

impl DataSurvey<'_> {
    /// Groups the images that the plan exchanges by their applications.
    pub(super) async fn exchanges(&self, listing: &Listing) -> Result<Vec<Exchange>> {
        let plan = self.plan;
        let created = application::derive(&Objects::from_values(&plan.objects));
        let edits = plan.reverts.iter().map(|revert| (Some(&revert.live), &revert.earlier));
        let creations = plan.objects.iter().map(|object| (None, object));

        let mut exchanges: Vec<Exchange> = Vec::new();
        for (live, planned) in edits.chain(creations).filter(|(_, planned)| is_workload(planned)) {
            let images = exchanged_images(live, planned);
            let object = object_ref(planned);
            let of_target = self.target.application.iter().filter(|_| self.target.deletion.is_none());
            let present = listing.applications.iter().find(|live| {
                live.contains(&object) || of_target.clone().any(|own| own.scope() == live.scope())
            });
            let owner = present.or_else(|| created.containing(&object).first().copied());
            let Some(application) = owner.filter(|_| !images.is_empty()) else { continue };

            match exchanges.iter_mut().find(|known| known.application.scope() == application.scope()) {
                Some(known) => known.images.extend(images),
                None => {
                    // A Compose project that is down has kept its volumes.
                    let is_gone = |own: &Application| own.workloads.is_empty() && own.project.is_none();
                    let is_deleted = present.is_none_or(is_gone) || plan.recovers_files();
                    let obstacle = is_deleted.then_some(DELETED);
                    exchanges.push(Exchange { application: application.clone(), images, obstacle });
                }
            }
        }

        // The undo of a HelmChart, or of an operator's resource, has its controller set the images of that time.
        for revert in &plan.reverts {
            let deployed = listing.applications.iter().filter(|own| is_deployed_by(own, &revert.live));
            let Some(since) = plan.since else { break };
            for application in deployed {
                let images = downgrade::images_at(self.kube, application, since).await?;
                exchanges.push(Exchange {
                    application: application.clone(),
                    images,
                    obstacle: Some(DEPLOYED),
                });
            }
        }
        Ok(exchanges)
    }
}

pub fn object_ref(object: &Value) -> ObjectRef {
    ObjectRef::new(kind(object).1, namespace(object), name(object))
}

/// Whether `resource` is the HelmChart or other custom resource from which a controller deploys the application.
fn is_deployed_by(application: &Application, resource: &Value) -> bool {
    application.deployer.as_ref().is_some_and(|deployer| {
        deployer.resource_kind().is_some_and(|(_, own)| own == kind(resource).1)
            && deployer.name.as_deref() == Some(name(resource))
            && deployer.namespace.as_deref().is_none_or(|own| own == namespace(resource))
    })
}
