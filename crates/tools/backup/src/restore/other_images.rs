//! Finds the workloads that would start on a backup's files with another image than the backup was made with.
//!
//! Digests do not tell which image is newer. So the plan names both images, and the user decides.

use std::collections::BTreeSet;

use anyhow::Result;
use application::image_names::{digest_in, pinned, short};
use application::{Application, ObjectRef, advice};
use recovery::typed::Pod;
use recovery::wait::Wait;
use terminal::command;

use super::saved_application;
use super::source::Restore;
use super::versions::digests_of;
use crate::application_data::read_applications;

/// The applications of one namespace with their pods, at a backup or now.
struct State {
    applications: Vec<Application>,
    pods: Vec<Pod>,
}

impl State {
    /// The pods of a workload. Its namespace is ignored, because a copy has another one than its backup.
    fn pods_of(&self, wanted: &ObjectRef) -> Vec<&Pod> {
        let workloads = self.applications.iter().flat_map(|application| &application.workloads);
        let same = workloads.filter(|own| own.object.kind == wanted.kind && own.object.name == wanted.name);
        let names: BTreeSet<&str> = same.flat_map(|own| &own.pods).map(String::as_str).collect();

        self.pods.iter().filter(|pod| names.contains(pod.name()) && !pod.has_ended()).collect()
    }
}

/// The warnings for the plan of a rollback that restarts the `stopped` pods, each written as `namespace/name`.
pub fn warnings(restore: &Restore<'_>, stopped: &[String]) -> Result<Vec<String>> {
    let Restore { api, source, request, .. } = *restore;
    let Some((from, scope)) = request.namespace.as_deref().zip(request.scope()) else {
        return Ok(Vec::new());
    };

    let objects = source.objects_of(from)?;
    let saved =
        State { applications: saved_application::derive(&objects).applications, pods: Pod::among(&objects)? };

    let mut applications = read_applications(api)?.applications;
    applications.retain(|application| application.namespace == scope);
    let live = State { applications, pods: api.list_in::<Pod>(scope).wait()? };

    Ok(compare(&saved, &live, stopped))
}

/// Compares all workloads of each application that has a `stopped` pod, because a site without files may migrate its
/// database.
fn compare(saved: &State, live: &State, stopped: &[String]) -> Vec<String> {
    let is_affected = |application: &&Application| {
        let mut pods = application.workloads.iter().flat_map(|workload| &workload.pods);
        pods.any(|pod| stopped.contains(&format!("{}/{pod}", application.namespace)))
    };

    let mut warnings = BTreeSet::new();
    for workload in
        live.applications.iter().filter(is_affected).flat_map(|application| &application.workloads)
    {
        let saved_pods = saved.pods_of(&workload.object);
        for pod in live.pods_of(&workload.object) {
            warnings.extend(compare_pod(&workload.object, &saved_pods, pod));
        }
    }
    warnings.into_iter().collect()
}

/// A warning for each container of the `live` pod whose image ran in none of the workload's `saved` pods.
fn compare_pod(workload: &ObjectRef, saved: &[&Pod], live: &Pod) -> Vec<String> {
    let mut warnings = Vec::new();
    for ((_, name, tag), container, digest) in digests_of(live) {
        let mut ran: Vec<_> = saved.iter().flat_map(|pod| digests_of(pod)).collect();
        ran.retain(|(_, earlier, _)| earlier.name == name);

        // The runtime may know an image by several digests.
        let written = container.image.as_deref().and_then(digest_in);
        let is_same = ran.iter().any(|(_, _, earlier)| *earlier == digest || Some(*earlier) == written);
        let Some(((_, _, saved_tag), _, saved_digest)) = ran.first().filter(|_| !is_same) else { continue };

        let id = format!("{}/{}", workload.kind.to_lowercase(), workload.name);
        let image = pinned(saved_tag, saved_digest, live.label(pod_options::GROUP_LABEL).is_some());
        let set = command!("-n", live.namespace(), "set image", id, format!("{name}={image}"));
        warnings.push(format!(
            "{id} runs {} ({}), but the backup was made with {} ({}). A newer image may migrate the restored \
             files, and an older one may damage them. If the backup's image is the newer one, set it before you \
             restore: {}",
            terminal::printable(&tag),
            short(digest),
            terminal::printable(saved_tag),
            short(saved_digest),
            advice::kubectl(set)
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The Compose project `home`, with a database and a site that runs `image` with this digest.
    fn blog(image: &str, digest: &str) -> State {
        let mut objects = Vec::new();
        for (name, image, digest) in [("db", "postgres:15", "d"), ("web", image, digest)] {
            let labels = json!({pod_options::GROUP_LABEL: "home"});
            let spec = json!({"containers": [{"name": name, "image": image}]});
            let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": name, "uid": name, "controller": true});

            objects.push(json!({"apiVersion": "apps/v1", "kind": "StatefulSet",
                "metadata": {"namespace": "home", "name": name, "uid": name, "labels": labels},
                "spec": {"selector": {}, "template": {"spec": spec}}}));
            objects.push(json!({"apiVersion": "v1", "kind": "Pod", "spec": spec,
                "metadata": {"namespace": "home", "name": format!("{name}-0"), "ownerReferences": [owner]},
                "status": {"containerStatuses": [{"name": name, "imageID": format!("any@sha256:{digest}")}]}}));
        }
        State {
            applications: saved_application::derive(&objects).applications,
            pods: Pod::among(&objects).unwrap(),
        }
    }

    #[test]
    fn a_site_whose_database_is_rolled_back_gets_the_command_for_the_image_of_the_backup() {
        let saved = blog("site:3", "new");

        for image in ["site:3", "site:3@sha256:old", "site:1"] {
            let warnings = compare(&saved, &blog(image, "old"), &["home/db-0".into()]);
            let [warning] = &warnings[..] else { panic!("{image}: {warnings:?}") };
            assert!(
                warning.ends_with("-n home set image statefulset/web web=site:3@sha256:new"),
                "{warning}"
            );
        }
    }

    #[test]
    fn neither_the_same_image_nor_another_application_gets_a_warning() {
        let saved = blog("site:3", "new");

        for (image, digest, stopped) in [
            ("site:3", "new", "home/db-0"),
            ("site:stable", "new", "home/db-0"),
            ("site:3@sha256:new", "mirrored", "home/db-0"),
            ("site:1", "old", "home/wiki-0"),
            ("site:1", "old", "work/db-0"),
        ] {
            let warnings = compare(&saved, &blog(image, digest), &[stopped.into()]);
            assert!(warnings.is_empty(), "{image} {stopped}: {warnings:?}");
        }
    }
}
