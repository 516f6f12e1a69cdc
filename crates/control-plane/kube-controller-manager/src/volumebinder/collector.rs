//! The `pv_collector_*` gauges, updated with each change of a volume or claim.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use metrics::{Families, Family};

use super::fields::*;

/// Series are removed at zero, so those of deleted namespaces do not accumulate.
fn add(gauge: &Family, labels: &[&str], change: f64) {
    gauge.add(labels, change);
    if change < 0.0 && gauge.get(labels) <= 0.0 {
        gauge.forget(|series| series.iter().map(String::as_str).eq(labels.iter().copied()));
    }
}

pub(super) fn count_volume(families: &Families, volume: &PersistentVolume, change: f64) {
    let Some(spec) = &volume.spec else { return };
    let (name, help) = match volume_phase(volume) {
        "Bound" => ("pv_collector_bound_pv_count", "[ALPHA] Volumes that are bound."),
        _ => ("pv_collector_unbound_pv_count", "[ALPHA] Volumes that are not bound."),
    };
    add(&families.gauge(name, help, &["storage_class"]), &[text(&spec.storage_class_name)], change);
    let csi = spec.csi.as_ref().map(|csi| format!("kubernetes.io/csi:{}", csi.driver));
    let plugin = match csi.as_deref() {
        Some(plugin) => plugin,
        None if spec.host_path.is_some() => "kubernetes.io/host-path",
        None if spec.nfs.is_some() => "kubernetes.io/nfs",
        None if spec.local.is_some() => "kubernetes.io/local-volume",
        None if spec.iscsi.is_some() => "kubernetes.io/iscsi",
        None => "N/A",
    };
    let total = families.gauge(
        "pv_collector_total_pv_count",
        "[ALPHA] All volumes.",
        &["plugin_name", "volume_mode"],
    );
    add(&total, &[plugin, text(&spec.volume_mode)], change);
}

pub(super) fn count_claim(families: &Families, claim: &PersistentVolumeClaim, change: f64) {
    let (name, help) = match claim_phase(claim) {
        "Bound" => ("pv_collector_bound_pvc_count", "[ALPHA] Claims that are bound."),
        _ => ("pv_collector_unbound_pvc_count", "[ALPHA] Claims that are not bound."),
    };
    let gauge = families.gauge(name, help, &["namespace", "storage_class", "volume_attributes_class"]);
    let attributes = claim.spec.as_ref().map_or("", |spec| text(&spec.volume_attributes_class_name));
    add(&gauge, &[text(&claim.metadata.namespace), claim_class(claim), attributes], change);
}
