//! What a member adds to the store's metrics.

use std::sync::atomic::Ordering;

use metrics::FamilyWriter;

use super::{CLUSTER_VERSION, Member, VERSION};
use crate::metrics_page::one;

impl Member {
    /// The text of `/metrics`.
    pub fn metrics_text(&self) -> String {
        let mut out = self.engine.metrics_text();
        let o = &mut out;
        self.identity(o);

        let is_defragmenting = u8::from(self.defragmenting.load(Ordering::Relaxed));
        one(
            o,
            "etcd_disk_defrag_inflight",
            "gauge",
            "1 while the store is being defragmented.",
            is_defragmenting,
        );
        one(
            o,
            "etcd_debugging_auth_revision",
            "gauge",
            "The revision of users and roles.",
            self.auth.revision(),
        );
        out
    }

    /// Writes the info metrics, whose values are in their labels.
    fn identity(&self, o: &mut String) {
        let id = format!("{:x}", self.header.member_id);
        for (name, help, label, value) in [
            (
                "etcd_server_version",
                "The version whose API is served, as a label.",
                "server_version",
                VERSION,
            ),
            ("etcd_server_id", "The member's id in hexadecimal, as a label.", "server_id", &id),
            (
                "etcd_cluster_version",
                "The cluster's version, as a label.",
                "cluster_version",
                CLUSTER_VERSION,
            ),
        ] {
            FamilyWriter::new(o, name, "gauge", help).sample(&[(label, value)], 1);
        }
    }
}
