//! What to do in place of the flags of k3s that Isopod lacks.

/// Flags, and the text that follows "is a flag of k3s:".
const COUNTERPARTS: &[(&[&str], &str)] = &[
    (&["disable-kube-proxy"], "use --disable kube-proxy"),
    (&["disable-network-policy"], "use --disable network-policy"),
    (
        &["disable-apiserver", "disable-etcd"],
        "run isopod etcd by itself, and name it with --datastore-endpoint",
    ),
    (
        &["disable-cloud-controller", "kube-cloud-controller-manager-arg"],
        "leave it out, as Isopod has no cloud controller",
    ),
    (&["helm-job-image"], "leave it out, and install helm on the servers"),
    (&["docker"], "leave it out, and copy images from Docker with isopod images load"),
    (&["pause-image"], "use --pod-infra-container-image"),
    (&["protect-kernel-defaults"], "use --kubelet-arg protect-kernel-defaults=true"),
    (&["image-credential-provider-config"], "use --kubelet-arg image-credential-provider-config=FILE"),
    (&["image-credential-provider-bin-dir"], "use --kubelet-arg image-credential-provider-bin-dir=DIRECTORY"),
    (&["agent-token", "agent-token-file"], "make tokens for agents with isopod token create"),
    (&["cluster-reset-restore-path"], "use isopod snapshot restore FILE"),
    (&["write-kubeconfig-group"], "give a user a kubeconfig with isopod kubeconfig merge or create"),
    (
        &["flannel-external-ip"],
        "label nodes behind a router with isopod.io/site=NAME, or annotate each node with flannel.alpha.coreos.com/public-ip-overwrite",
    ),
    (&["with-node-id"], "use --node-name"),
    (&["debug", "v"], "use --log-level debug"),
    (&["embedded-registry"], "Isopod has no registry of its own; copy images with isopod images import"),
    (&["egress-selector-mode"], "leave it out; servers reach kubelets through their agents' tunnels"),
    (&["rootless"], "only a test cluster, from isopod up --nodes, runs without root"),
    (
        &[
            "alsologtostderr",
            "enable-pprof",
            "lb-server-port",
            "log",
            "prefer-bundled-bin",
            "supervisor-metrics",
            "vmodule",
        ],
        "leave it out",
    ),
];

/// Flags without which a server would be less protected than its owner thinks, or have other data.
const NEVER_SKIPPED: [&str; 5] =
    ["agent-token", "agent-token-file", "cluster-reset-restore-path", "protect-kernel-defaults", "rootless"];

/// Whether a server may start without this flag of k3s, so that k3s' configuration file can be reused.
pub fn may_skip(flag: &str) -> bool {
    counterpart(flag).is_some() && !NEVER_SKIPPED.contains(&flag)
}

/// A sentence about a flag that Isopod does not know, if k3s has it.
pub fn counterpart(flag: &str) -> Option<String> {
    let (_, remedy) = COUNTERPARTS.iter().find(|(flags, _)| flags.contains(&flag))?;
    Some(format!("--{flag} is a flag of k3s: {remedy}"))
}
