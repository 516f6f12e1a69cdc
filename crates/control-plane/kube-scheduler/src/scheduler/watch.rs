//! What the scheduler follows at the API, and how each change reaches its state.

use std::sync::Arc;

use apimachinery::object::Encoded;
use apimachinery::selector::LabelSelector;
use client::{Client, Delta, RawInformer, Resource, Selection};
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use super::{Shared, State};
use crate::cache::snapshot::Snapshot;
use crate::groups::Groups;
use crate::pod::Pod;
use crate::preemption::Budget;
use crate::queue::Event;

/// Takes a change in and says what it may mean for pods that wait.
type Apply = fn(&mut State, &Delta) -> Result<Option<Event>, serde_json::Error>;

/// Everything but pods, which come last: group, resource and what a change of it does.
const FOLLOWED: [(&str, &str, Apply); 17] = [
    ("", "nodes", |state, delta| {
        let helps = match delta {
            Delta::Deleted(object) => {
                state.snapshot.remove_node(object.name());
                true
            }
            _ => state.snapshot.set_node(delta.object())?,
        };
        Ok(Some(if helps { Event::Node } else { Event::NodeDetail }))
    }),
    ("", "namespaces", |state, delta| {
        let object = delta.object();
        if matches!(delta, Delta::Deleted(_)) {
            state.snapshot.namespace_labels.remove(object.name());
            state.snapshot.layout += 1;
            return Ok(None);
        }
        let labels = object.attributes.labels.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let known = state.snapshot.namespace_labels.insert(object.name().to_owned(), labels);
        // Terms may select namespaces by label.
        if known.as_ref() != state.snapshot.namespace_labels.get(object.name()) {
            state.snapshot.layout += 1;
            return Ok(Some(Event::Placed));
        }
        Ok(None)
    }),
    ("policy", "poddisruptionbudgets", |state, delta| {
        match delta {
            Delta::Deleted(object) => drop(state.budgets.remove(&object.key())),
            _ => drop(state.budgets.insert(delta.key(), Budget::decode(delta.object())?)),
        }
        Ok(None)
    }),
    ("", "services", |state, delta| {
        let object = delta.object();
        let selector = match delta {
            Delta::Deleted(_) => None,
            _ => selector(object, true)?,
        };
        state.snapshot.set_service(object.namespace(), object.name(), selector);
        Ok(None)
    }),
    ("", "replicationcontrollers", |state, delta| controller(state, delta, true)),
    ("apps", "replicasets", |state, delta| controller(state, delta, false)),
    ("apps", "statefulsets", |state, delta| controller(state, delta, false)),
    ("", "persistentvolumeclaims", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => storage.remove_claim(&object.key()),
            _ => storage.set_claim(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("", "persistentvolumes", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => storage.remove_volume(object.name()),
            _ => storage.set_volume(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("storage.k8s.io", "storageclasses", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => storage.remove_class(object.name()),
            _ => storage.set_class(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("storage.k8s.io", "csinodes", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => drop(storage.node_drivers.remove(object.name())),
            _ => storage.set_node_drivers(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("storage.k8s.io", "csidrivers", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => drop(storage.drivers.remove(object.name())),
            _ => storage.set_driver(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("storage.k8s.io", "csistoragecapacities", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => drop(storage.capacities.remove(&object.key())),
            _ => storage.set_capacity(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("storage.k8s.io", "volumeattachments", |state, delta| {
        let storage = &mut state.snapshot.storage;
        match delta {
            Delta::Deleted(object) => drop(storage.attachments.remove(object.name())),
            _ => storage.set_attachment(delta.object())?,
        }
        Ok(Some(Event::Storage))
    }),
    ("resource.k8s.io", "deviceclasses", |state, delta| {
        let devices = &mut state.snapshot.devices;
        match delta {
            Delta::Deleted(object) => devices.remove_class(object.name()),
            _ => devices.set_class(delta.object())?,
        }
        Ok(Some(Event::DeviceClasses))
    }),
    ("resource.k8s.io", "resourceslices", |state, delta| {
        let devices = &mut state.snapshot.devices;
        match delta {
            Delta::Deleted(object) => devices.remove_slice(object.name()),
            _ => devices.set_slice(delta.object())?,
        }
        Ok(Some(Event::Devices))
    }),
    ("resource.k8s.io", "resourceclaims", |state, delta| {
        let devices = &mut state.snapshot.devices;
        match delta {
            Delta::Deleted(object) => devices.remove_claim(&object.key()),
            _ => devices.set_claim(delta.object())?,
        }
        Ok(Some(Event::Devices))
    }),
];

/// The groups and resources, all of version `v1`, that decisions depend on.
pub fn followed_resources() -> impl Iterator<Item = (&'static str, &'static str)> {
    FOLLOWED.into_iter().map(|(group, plural, _)| (group, plural)).chain([("", "pods")])
}

/// What a scheduler knows that has just listed the `objects` of each of the [`followed_resources`].
pub fn snapshot_of(objects: impl Fn(&str, &str) -> Vec<Encoded>) -> Result<Snapshot, serde_json::Error> {
    let mut state = State::default();
    for (group, plural, apply) in FOLLOWED {
        for object in objects(group, plural) {
            apply(&mut state, &Delta::Added(Arc::new(object)))?;
        }
    }
    for object in objects("", "pods") {
        let pod = Arc::new(Pod::decode(&object)?.trimmed());
        if pod.node_name.is_empty() && !pod.deleting {
            state.snapshot.nominate(pod.clone(), &pod.nominated_node);
        }
        state.pod_changed(pod);
    }
    Ok(state.snapshot)
}

fn controller(state: &mut State, delta: &Delta, plain: bool) -> Result<Option<Event>, serde_json::Error> {
    let selector = match delta {
        Delta::Deleted(_) => None,
        // Only the plain selector of a ReplicationController can change.
        Delta::Updated { old, new } if !plain && old.uid() == new.uid() => return Ok(None),
        _ => selector(delta.object(), plain)?,
    };
    state.snapshot.set_controller(delta.object().uid(), selector);
    Ok(None)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Selecting {
    spec: SelectingSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SelectingSpec {
    selector: Value,
}

/// `spec.selector`, which is a `plain` map of labels in the oldest kinds; `None` where it is empty.
fn selector(object: &Encoded, plain: bool) -> Result<Option<LabelSelector>, serde_json::Error> {
    let selecting: Selecting = apimachinery::object::read(&object.body)?;
    let selector = &selecting.spec.selector;
    if selector.as_object().is_none_or(|s| s.is_empty()) {
        return Ok(None);
    }
    Ok(if plain { Some(LabelSelector::from_map(selector)) } else { LabelSelector::from_value(selector).ok() })
}

/// Follows everything the scheduler needs to know; returns once all of it is there. Informers outlive a scheduler that
/// is restarted, so they hold its state weakly.
pub(crate) async fn start(client: &Client, shared: &Arc<Shared>) {
    let informer = |(group, plural): (&str, &str)| {
        client.raw_informer(Resource::new(group, "v1", plural), Selection::all())
    };
    let follow = |(group, plural, apply): (&str, &str, Apply)| -> RawInformer {
        let informer = informer((group, plural));
        let shared = Arc::downgrade(shared);
        let storage = plural.starts_with("persistent") || plural == "resourceclaims";
        let resource = plural.to_owned();
        informer.subscribe(move |delta| {
            let Some(shared) = shared.upgrade() else { return };
            let mut state = shared.state.lock();
            let event = match apply(&mut state, delta) {
                Ok(event) => event,
                Err(error) => {
                    let object = delta.key();
                    tracing::warn!(%resource, object, %error, "failed to decode an object that the scheduler watches; keeping its previous state");
                    None
                }
            };
            if let Some(event) = event {
                state.queue.cluster_changed(event, Instant::now());
                drop(state);
                shared.wake.notify_one();
            }
            if storage || event == Some(Event::Node) {
                shared.pre_bind_changes.send_replace(());
            }
        });
        informer
    };
    for informer in FOLLOWED.map(follow) {
        informer.synced().await;
    }
    if client.serves::<PodGroup>().await {
        follow_groups(client, shared).await;
    }
    if let Some(rules) = client.stable_or::<DeviceTaintRule>("v1beta2").await {
        follow_taint_rules(client, rules, shared).await;
    }
    let pods = informer(("", "pods"));
    let shared = Arc::downgrade(shared);
    pods.subscribe(move |delta| {
        let Some(shared) = shared.upgrade() else { return };
        let object = delta.object();
        let has_finished = matches!(object.attributes.field("status.phase"), Some("Succeeded" | "Failed"));
        match delta {
            Delta::Deleted(_) => shared.state.lock().pod_gone(object.uid()),
            _ if has_finished => shared.state.lock().pod_gone(object.uid()),
            // Decoding takes longer than everything else, and others wait for the lock.
            _ => match Pod::decode(object).map(|pod| Arc::new(pod.trimmed())) {
                Ok(pod) => shared.state.lock().pod_changed(pod),
                Err(error) => {
                    let pod = delta.key();
                    tracing::warn!(pod, %error, "failed to decode the Pod; the scheduler ignores this update");
                    return;
                }
            },
        }
        shared.wake.notify_one();
    });
    pods.synced().await;
}

async fn follow_groups(client: &Client, shared: &Arc<Shared>) {
    shared.state.lock().groups = Some(Groups::default());
    let groups = client.raw_informer(Resource::of::<PodGroup>(), Selection::all());
    let shared = Arc::downgrade(shared);
    groups.subscribe(move |delta| {
let Some(shared) = shared.upgrade() else { return };
        let mut state = shared.state.lock();
        let State { groups: Some(groups), queue, .. } = &mut *state else { return };
        match delta {
            Delta::Deleted(object) => groups.remove(&object.key()),
            _ => match groups.put(delta.object()) {
                Ok(waiting) => waiting.iter().for_each(|uid| queue.retry(uid)),
                Err(error) => {
                    tracing::warn!(group = delta.key(), %error, "failed to decode the PodGroup; keeping its previous state");
                }
            },
        }
        drop(state);
        shared.wake.notify_one();
    });
    groups.synced().await;
}

async fn follow_taint_rules(client: &Client, resource: Resource, shared: &Arc<Shared>) {
    let rules = client.raw_informer(resource, Selection::all());
    let shared = Arc::downgrade(shared);
    rules.subscribe(move |delta| {
let Some(shared) = shared.upgrade() else { return };
        let mut state = shared.state.lock();
        let devices = &mut state.snapshot.devices;
        let read = match delta {
            Delta::Deleted(object) => {
                devices.remove_taint_rule(object.name());
                Ok(())
            }
            _ => devices.set_taint_rule(delta.object()),
        };
        if let Err(error) = read {
            tracing::warn!(rule = delta.key(), %error, "failed to decode the DeviceTaintRule; keeping its previous state");
            return;
        }
        state.queue.cluster_changed(Event::Devices, Instant::now());
        drop(state);
        shared.wake.notify_one();
    });
    rules.synced().await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_controllers_selector_follows_its_updates() {
        let revision = |selector: &Value| {
            let body = json!({"metadata": {"uid": "u"}, "spec": {"selector": selector}});
            Arc::new(Encoded::new(body.to_string().into(), 1, |_| vec![]).unwrap())
        };
        let pod = Pod { controller: Some("u".into()), ..Pod::default() };
        let fixed = json!({"matchLabels": {"app": "a"}});

        for (plain, old, new, want) in [
            (true, json!({"app": "a"}), json!({"app": "b"}), "app=b"),
            (false, fixed.clone(), fixed, "app=a"),
        ] {
            let mut state = State::default();
            let old = revision(&old);
            controller(&mut state, &Delta::Added(old.clone()), plain).unwrap();
            controller(&mut state, &Delta::Updated { old, new: revision(&new) }, plain).unwrap();

            assert_eq!(state.snapshot.companions(&pod).unwrap().to_string(), want);
        }
    }
}
