//! Finds the live places for the claims and bind mounts that a restore in place is asked for.

use anyhow::{Context, Result, ensure};
use application::advice;
use recovery::holds;
use recovery::rebind::find_claim;
use recovery::roots::Root;
use terminal::{command, shell_word};

use super::in_place::Target;
use super::plan::in_place::Purpose;
use super::request::{ChosenFiles, Request};
use super::saved_files::{complete_path, files_of_claim, files_of_mount};
use super::source::Restore;
use super::{other_claims, provisioning};
use crate::inventory::{Inventory, Objects};
use crate::status::Status;

/// Finds the saved files of each `chosen` claim and bind mount, and the volume or host path where the application has
/// those files now. The claims come first in the result.
pub fn find<'a>(restore: &Restore<'a>, chosen: &ChosenFiles, purpose: &Purpose) -> Result<Vec<Target<'a>>> {
    let Restore { source, request, .. } = *restore;
    let mut targets = find_in_namespace(restore, request, chosen)?;
    for (namespace, part) in &chosen.elsewhere {
        let request = Request { namespace: Some(namespace.clone()), ..request.clone() };
        targets.extend(find_in_namespace(restore, &request, part)?);
    }

    if let Purpose::Undo(_) = purpose {
        targets.extend(
            source.paths.iter().map(|copy| Target::new(copy.files(), Root::Host(copy.saved.host.clone()))),
        );
    }
    Ok(targets)
}

fn find_in_namespace<'a>(
    restore: &Restore<'a>,
    request: &Request,
    chosen: &ChosenFiles,
) -> Result<Vec<Target<'a>>> {
    let Restore { api, source, .. } = *restore;
    let scope = request.scope().unwrap_or_default();
    for claim in &chosen.claims {
        provisioning::await_volume(api, scope, claim)?;
    }

    let mut objects = Objects::read(api)?;
    objects.try_templates(api);
    let inventory = Inventory::of(&objects, &Status::load(api)?.inventory);

    let mut targets = Vec::new();
    for claim in &chosen.claims {
        let saved = chosen.saved_name(claim);
        let files = files_of_claim(source, request, saved)?;
        let live = find_claim(api, (scope, claim))?
            .with_context(|| other_claims::explain_absence(scope, saved, claim, &objects.claims))?;
        ensure!(
            holds::outlasts_pods(&live),
            "the claim {scope}/{claim} would be deleted as soon as its pods stop. To get the files, add --to-dir"
        );

        let bound = (live.phase() == "Bound").then(|| live.volume_name());
        ensure!(
            live.phase() != "Pending",
            "the claim {scope}/{claim} has no volume yet. Choose its node, and repeat this command: {}",
            advice::kubectl(command!(
                "-n",
                scope,
                "annotate pvc",
                claim,
                "volume.kubernetes.io/selected-node=NODE"
            ))
        );

        let mut places = inventory.0.iter();
        let place = places.find(|place| {
            Some(&*place.key) == bound || place.volumes.iter().any(|volume| Some(volume.name()) == bound)
        });
        let root = place.and_then(|place| place.root.clone());
        let root =
            root.with_context(|| format!("the claim {scope}/{claim} is bound neither to a directory of a node, nor to a CSI or NFS file system"))?;
        ensure!(
            matches!(root, Root::Volume(_)) || request.allows(root.path()),
            "the claim {scope}/{claim} is the host path {root}. To write there, add --host-paths={}",
            shell_word(root.path())
        );
        targets.push(Target::new(files, root));
    }

    for written in &chosen.bind_mounts {
        let (host, files) = files_of_mount(source, request, chosen, written)?;
        if chosen.saved_paths.contains_key(written) {
            let moved = find_host_path(&inventory, scope, &complete_path(source, request, written)?)?;
            ensure!(targets.iter().all(|other| other.root != moved), "{moved} is named twice");
            targets.push(Target::new(files, moved));
            continue;
        }

        let own = inventory.0.iter().filter(|place| place.namespaces.contains(scope));
        let present: Vec<&Root> =
            own.filter_map(|place| place.root.as_ref()).filter(|root| root.path() == host.path).collect();
        let has_host_paths = inventory
            .0
            .iter()
            .any(|place| place.namespaces.contains(scope) && matches!(place.root, Some(Root::Host(_))));
        ensure!(
            chosen.is_whole_application || !has_host_paths || inventory.covers(scope, &host.path),
            "nothing was changed, because no workload in {scope} uses {} now. If the directory has moved, use {}",
            host.path,
            command!("--bind-mount", format!("{}=/NEW/PATH", host.path))
        );

        let root = if let [only] = present[..] { only.clone() } else { Root::Host(host.clone()) };
        targets.push(Target::new(files, root));
    }
    Ok(targets)
}

/// Finds the host path that the workloads of `namespace` use now, and that is written as `/PATH` or `NODE:/PATH`.
fn find_host_path(inventory: &Inventory, namespace: &str, written: &str) -> Result<Root> {
    let own = inventory.0.iter().filter(|place| place.namespaces.contains(namespace));
    let mut found = own.filter_map(|place| place.root.as_ref()).filter(|root| match root {
        Root::Host(host) => host.path == written || host.to_string() == written,
        Root::Volume(_) => false,
    });

    let root = found.next().with_context(|| {
        format!("nothing was changed, because no workload in {namespace} mounts {written}. To write there, use --to-dir")
    })?;
    ensure!(found.next().is_none(), "several nodes have {written}. Name one, as in {root}");
    Ok(root.clone())
}
