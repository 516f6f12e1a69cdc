//! Records events on the Ingresses that are not served as they are written.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use client::{EventRecorder, EventType, reference};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use crate::config::table::{CERTIFICATE_PENDING, Warning, key};

/// Events expire after an hour.
const REPEAT: Duration = Duration::from_secs(30 * 60);
/// For one Ingress and reason, so that its events do not crowd out those of others.
const EVENTS_MAX: usize = 20;

pub struct Reporter {
    events: EventRecorder,
    /// With the UID of the Ingress, which may be made again.
    reported: BTreeMap<(Option<String>, Warning), Instant>,
}

impl Reporter {
    pub fn new(events: EventRecorder) -> Reporter {
        Reporter { events, reported: BTreeMap::new() }
    }

    pub fn is_due(&self) -> bool {
        self.reported.values().any(|at| at.elapsed() >= REPEAT)
    }

    /// Reports the `warnings` that are new or due again.
    pub fn report(&mut self, ingresses: &[Ingress], warnings: &BTreeSet<Warning>) {
        let ingresses: HashMap<String, &Ingress> = ingresses.iter().map(|i| (key(i), i)).collect();
        let mut before = std::mem::take(&mut self.reported);
        let warnings: Vec<&Warning> = warnings.iter().collect();
        let groups = warnings.chunk_by(|a, b| a.ingress == b.ingress && a.reason == b.reason);
        for warning in groups.flat_map(|group| group.iter().copied().take(EVENTS_MAX)) {
            let Some(ingress) = ingresses.get(&warning.ingress) else { continue };
            let id = (ingress.metadata.uid.clone(), warning.clone());
            let at = before.remove(&id).filter(|at| at.elapsed() < REPEAT).unwrap_or_else(|| {
                tracing::debug!(
                    ingress = warning.ingress,
                    reason = warning.reason,
                    "the Ingress is not served as written; its events have the details"
                );
                let kind = if warning.reason == CERTIFICATE_PENDING {
                    EventType::Normal
                } else {
                    EventType::Warning
                };
                self.events.event(&reference(*ingress), kind, warning.reason, &warning.message);
                Instant::now()
            });
            self.reported.insert(id, at);
        }
    }
}

pub fn missing_class(ingress: &Ingress, classes: &[IngressClass]) -> Option<Warning> {
    let name = ingress.spec.as_ref()?.ingress_class_name.as_ref()?;
    let exists = classes.iter().any(|class| class.metadata.name.as_ref() == Some(name));
    let message = format!("IngressClass {name} does not exist");
    (!exists).then(|| Warning { ingress: key(ingress), reason: "InvalidClass", message })
}
