//! Carries out the verdicts for the workloads of a restored cluster, whose pods still wait for their files.

use anyhow::{Context, Result};
use application::ObjectRef;
use k8s_openapi::api::core::v1::PodSpec;
use recovery::connection::Connection;
use recovery::object::{Id, controller};
use recovery::recreate::{MANAGER, managers};
use recovery::wait::Wait;
use recovery::workloads::Workload;
use recovery::{rollout, writes};
use serde_json::Value;

use super::pins::Pins;
use super::workloads::stop;
use crate::restore::plan::Plan;
use crate::restore::source::Restore;

/// Stops the workloads that the `plan` leaves stopped, and pins those that get the backup's images. Returns once no
/// other pod of theirs can start on the node that gets the files. The pins are for pods that are created later.
pub fn settle_live(restore: &Restore<'_>, plan: &Plan) -> Result<Pins> {
    let Restore { api, config, source, request, .. } = *restore;
    for Workload { object: saved, .. } in source.workloads()? {
        let id = Id::of(saved);
        if plan.stopped().any(|stopped| stopped.id == id) {
            let live = api.live(saved).wait()?.with_context(|| format!("{id} has been deleted meanwhile"))?;
            edit(api, saved, live, |live| _ = stop(live)).with_context(|| format!("stop {id}"))?;
            end_pods(api, &id, &config.node_name, |_| true)?;
        }
    }

    let mut workloads = source.workloads()?.to_vec();
    workloads.retain(|workload| plan.gives_saved_images(&workload.object));
    let pins = Pins::find(restore, plan, &workloads)?;

    for Workload { object: saved, .. } in workloads.iter().filter(|own| controller(&own.object).is_none()) {
        let mut pinned = saved.clone();
        pins.apply(&mut pinned, &[]);
        if pinned == *saved {
            continue;
        }

        let id = Id::of(saved);
        let pin = || match api.live(saved).wait()? {
            Some(live) => edit(api, saved, live, |live| pins.write(live)),
            None => Ok(()),
        };
        pin().with_context(|| format!("give {id} the images of the backup"))?;

        if id.group == "apps" {
            end_pods(api, &id, request.to.as_ref().unwrap_or(&config.node_name), |spec| {
                spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|own| {
                    pins.pinned_image(&id.namespace, &own.name, own.image.as_deref().unwrap_or_default())
                        .is_some()
                })
            })?;
        }
    }
    Ok(pins)
}

/// Applies `change` to the `live` version of the `saved` workload. The changed fields keep their field managers, so that
/// the next deployment has no conflict.
fn edit(api: &Connection, saved: &Value, live: Value, change: impl Fn(&mut Value)) -> Result<()> {
    let write = |live: &mut Value| {
        change(live);
        Ok(())
    };
    let written = writes::update(api, live, "", MANAGER, write).wait()?;

    let release = |live: &mut Value| {
        managers::hand_back(saved, live, MANAGER);
        Ok(())
    };
    writes::update(api, written, "", MANAGER, release).wait()?;
    Ok(())
}

/// Ends the pods of the workload `id` that are `outdated`, and are on `node` or on none. Pods on other nodes are left to
/// the rollout, because a lost node would never end them.
fn end_pods(api: &Connection, id: &Id, node: &str, outdated: impl Fn(&PodSpec) -> bool) -> Result<()> {
    let workload = [ObjectRef::new(&id.kind, &id.namespace, &id.name)];
    rollout::end_pods(api, &workload, |_, spec| {
        spec.node_name.as_deref().is_none_or(|own| own == node) && outdated(spec)
    })
    .wait()
}
