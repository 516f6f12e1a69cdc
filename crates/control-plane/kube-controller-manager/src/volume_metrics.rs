//! Metrics of volume operations. External provisioners and attachers do the work, so an operation spans several syncs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metrics::{Bounds, Families};
use parking_lot::Mutex;

pub(crate) const PROVISION: &str = "provision";
pub(crate) const DELETE: &str = "delete";
pub(crate) const ATTACH: &str = "volume_attach";
pub(crate) const DETACH: &str = "volume_detach";

const FORCED_DETACHES: &str = "attach_detach_controller_attachdetach_controller_forced_detaches";
const BOUNDS: Bounds = &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];
const LABELS: &[&str] = &["plugin_name", "operation_name"];

struct Operation {
    name: &'static str,
    plugin: String,
    started: Instant,
}

/// Operations in progress, by the key of their object. Results for other keys are ignored.
pub(crate) struct Operations {
    families: Families,
    pending: Mutex<BTreeMap<String, Operation>>,
}

impl Operations {
    pub(crate) fn new(families: &Families) -> Operations {
        Operations { families: families.clone(), pending: Mutex::default() }
    }

    /// A retry keeps the first start time.
    pub(crate) fn start(&self, key: &str, name: &'static str, plugin: &str) {
        let mut pending = self.pending.lock();
        if pending.get(key).is_none_or(|operation| operation.name != name) {
            pending.insert(
                key.to_owned(),
                Operation { name, plugin: plugin.to_owned(), started: Instant::now() },
            );
        }
    }

    /// Call before [`Operations::start`]. A detach that is already pending is a retry and is not counted.
    pub(crate) fn count_forced_detach(&self, key: &str, reason: &str) {
        if self.pending.lock().get(key).is_none_or(|operation| operation.name != DETACH) {
            let help = "[ALPHA] Number of detaches that did not wait for the node to unmount the volume.";
            self.families.counter(FORCED_DETACHES, help, &["reason"]).inc(&[reason]);
        }
    }

    /// The key, name and age of each operation.
    pub(crate) fn pending(&self) -> Vec<(String, &'static str, Duration)> {
        self.pending.lock().iter().map(|(key, op)| (key.clone(), op.name, op.started.elapsed())).collect()
    }

    pub(crate) fn cancel(&self, key: &str) {
        self.pending.lock().remove(key);
    }

    pub(crate) fn succeeded(&self, key: &str) {
        if let Some(operation) = self.pending.lock().remove(key) {
            self.record(&operation, true);
        }
    }

    /// The operation stays pending, as it will be retried.
    pub(crate) fn failed(&self, key: &str) {
        if let Some(operation) = self.pending.lock().get(key) {
            self.record(operation, false);
        }
    }

    fn record(&self, Operation { name, plugin, started }: &Operation, success: bool) {
        if matches!(*name, ATTACH | DETACH) {
            let durations = self.families.histogram(
                "storage_operation_duration_seconds",
                "[ALPHA] Duration of attach and detach operations, in seconds.",
                &["volume_plugin", "operation_name", "status", "migrated"],
                BOUNDS,
            );
            let status = if success { "success" } else { "fail-unknown" };
            durations.took(&[plugin, name, status, "false"], started.elapsed());
        } else if success {
            let help = "[ALPHA] Duration of volume operations including retries, in seconds.";
            let durations = self.families.histogram("volume_operation_total_seconds", help, LABELS, BOUNDS);
            durations.took(&[plugin, name], started.elapsed());
        } else {
            // Upstream exports both names.
            for family in ["volume_operation_errors_total", "volume_operation_total_errors"] {
                let help = "[ALPHA] Number of failed volume operations.";
                self.families.counter(family, help, LABELS).inc(&[plugin, name]);
            }
        }
    }
}

pub(crate) fn csi_plugin(driver: &str) -> String {
    format!("kubernetes.io/csi:{driver}")
}

pub(crate) fn count_default_class_assignments(families: &Families, attempts: u8, errors: u8) {
    let help = "[ALPHA] Number of attempts to assign the default StorageClass to an existing claim.";
    families.counter("retroactive_storageclass_total", help, &[]).add(&[], attempts.into());
    let help = "[ALPHA] Number of failures to assign the default StorageClass to an existing claim.";
    families.counter("retroactive_storageclass_errors_total", help, &[]).add(&[], errors.into());
}

/// Each list has the name of the CSI driver once per attachment.
pub(crate) fn set_attachments(families: &Families, desired: &[&str], actual: &[&str]) {
    let gauge = families.gauge(
        "attachdetach_controller_total_volumes",
        "[ALPHA] Number of desired and actual volume attachments.",
        &["plugin_name", "state"],
    );
    for (state, drivers) in [("desired_state_of_world", desired), ("actual_state_of_world", actual)] {
        let mut counts = BTreeMap::<String, f64>::new();
        for driver in drivers {
            *counts.entry(csi_plugin(driver)).or_default() += 1.0;
        }
        gauge.forget(|labels| labels[1] == state && !counts.contains_key(&labels[0]));
        for (plugin, count) in &counts {
            gauge.set(&[plugin, state], *count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(families: &Families, name: &str) -> Vec<String> {
        let mut text = String::new();
        families.render(&mut text);
        let samples = text.lines().filter(|line| line.starts_with(name));
        samples.map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn a_retried_operation_succeeds_once() {
        let families = Families::default();
        let operations = Operations::new(&families);
        for name in [PROVISION, ATTACH] {
            operations.start("k", name, "p");
            operations.failed("k");
            operations.start("k", name, "p");
            operations.succeeded("k");
            operations.succeeded("k");
            operations.failed("k");
        }
        assert!(operations.pending().is_empty());
        assert_eq!(values(&families, "volume_operation_total_seconds_count"), ["1"]);
        assert_eq!(values(&families, "volume_operation_errors_total"), ["1"]);
        assert_eq!(values(&families, "storage_operation_duration_seconds_count"), ["1", "1"]);
    }

    #[test]
    fn drivers_without_attachments_have_no_series() {
        let families = Families::default();
        set_attachments(&families, &["a", "b"], &["a"]);
        set_attachments(&families, &["a", "a"], &[]);
        assert_eq!(values(&families, "attachdetach_controller_total_volumes"), ["2"]);
    }

    #[test]
    fn a_retried_forced_detach_is_counted_once() {
        let families = Families::default();
        let operations = Operations::new(&families);
        for _ in 0..2 {
            operations.count_forced_detach("k", "timeout");
            operations.start("k", DETACH, "p");
        }
        assert_eq!(values(&families, FORCED_DETACHES), ["1"]);
    }
}
