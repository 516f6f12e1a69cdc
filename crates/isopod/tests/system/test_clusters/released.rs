//! The files of templates that a release has exported still open.

use super::Host;
use crate::cluster::Cluster;

/// One node with the Secret and the pod `saved`. The pod runs the sandbox image, and has a file in each kind of place.
const SAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/template-of-0.8.0.tar.gz");

pub fn template_file_starts_a_whole_fork(cluster: &Cluster) {
    if !cfg!(target_arch = "x86_64") {
        return println!("SKIPPED: the sample's image is for x86-64");
    }
    let host = Host::new(cluster);

    host.run(&format!("isopod up --from {SAMPLE} --name old"));

    assert_eq!(host.on("old", "kubectl get secret saved -o jsonpath={.data.word} | base64 -d"), "secret");
    assert_eq!(host.run("isopod node exec --name old node-1 -- cat /srv/file"), "node");
    let of_pod = "root=$(dirname /proc/[0-9]*/root/claim); cat $root/claim/file $root/memory/file $root/file";
    assert_eq!(host.run(of_pod), "claim\nmemory\nlayer");

    host.run("isopod down --name old --purge --force --yes");
    host.assert_nothing_is_left();
}
