//! Flags of a node's components, as servers and agents take them: `--kubelet-arg max-pods=200`.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail};
use clap::{ArgMatches, Args, Command, FromArgMatches as _};
use component::feature_gates::EmulatedVersion;
use host::go_flags;

use crate::cluster_config::{ClusterConfig, join};
use crate::runtime_flags::RuntimeFlags;

/// Flags of the components on a node.
#[derive(Clone, Debug, Default, Args)]
pub struct NodeFlags {
    /// Labels set when the node registers: comma-separated key=value
    #[arg(long, alias = "node-label", value_delimiter = ',', value_name = "LABELS")]
    pub node_labels: Vec<String>,
    /// Taints set when the node registers: comma-separated key=value:Effect
    #[arg(long, alias = "node-taint", value_delimiter = ',', value_name = "TAINTS")]
    pub register_with_taints: Vec<String>,
    /// Addresses at which this node is reached from outside, such as through NAT; load balancers show them
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS")]
    pub node_external_ip: Vec<std::net::IpAddr>,
    /// Interface over which pods reach other nodes; unless --node-ip is set, its address is the node's
    #[arg(long, value_name = "INTERFACE")]
    pub flannel_iface: Option<String>,
    /// File with the resolvers for cluster DNS and pods [default: /etc/resolv.conf]
    #[arg(long, value_name = "FILE")]
    pub resolv_conf: Option<std::path::PathBuf>,
    /// Use the APIs and feature gate defaults of the previous Kubernetes version, 1.36, in all components
    #[arg(long, value_name = "VERSION")]
    pub emulated_version: Option<EmulatedVersion>,
    /// Extra flag for the kubelet, such as max-pods=200; may be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    pub kubelet_arg: Vec<String>,
    /// Extra flag for kube-proxy; may be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    pub kube_proxy_arg: Vec<String>,
    /// Give pods SELinux labels. The host needs a policy for containers, such as the package container-selinux
    #[arg(long)]
    pub selinux: bool,
    #[command(flatten)]
    pub evidence: evidence::Flags,
    #[command(flatten)]
    pub runtime: RuntimeFlags,
}

/// Component flags that `isopod` sets itself, each with the `isopod` flag that controls it (empty if there is none).
pub type ReservedFlags = &'static [(&'static str, &'static str)];

const KUBELET: ReservedFlags = &[
    ("kubeconfig", ""),
    ("hostname-override", "--node-name"),
    ("node-ip", "--node-ip"),
    ("container-runtime-endpoint", "--container-runtime-endpoint"),
    ("cluster-dns", "--cluster-dns"),
    ("cluster-domain", "--cluster-domain"),
    ("pod-manifest-path", "--pod-manifest-path"),
    ("cgroup-root", "--cgroup-root"),
    ("pod-infra-container-image", "--pod-infra-container-image"),
];
const KUBE_PROXY: ReservedFlags = &[
    ("kubeconfig", ""),
    ("cleanup", ""),
    ("hostname-override", "--node-name"),
    ("cluster-cidr", "--cluster-cidr"),
    ("service-cidr", "--service-cidr"),
];

fn name_of(word: &str) -> &str {
    let word = word.trim_start_matches('-');
    word.split_once('=').map_or(word, |(name, _)| name)
}

/// Parses a component's flags as its own command line would. The user's flags override `defaults`.
pub fn parse<F: Args>(
    component: &'static str,
    reserved: ReservedFlags,
    defaults: Vec<String>,
    given: &[String],
) -> Result<ArgMatches> {
    let given: Vec<String> = given.iter().map(|word| go_flags::with_dashes(word)).collect();
    for word in &given {
        let name = name_of(word);
        match reserved.iter().find(|(flag, _)| *flag == name) {
            Some((_, "")) => bail!("--{component}-arg {name}: this flag is managed by isopod"),
            Some((_, own)) => bail!("--{component}-arg {name}: use {own} instead"),
            None => {}
        }
    }
    let is_default = |word: &String| !given.iter().any(|other| name_of(other) == name_of(word));
    let words = given.iter().map(|word| format!("--{}", word.trim_start_matches('-')));
    let words = defaults.into_iter().filter(is_default).chain(words);
    let command = F::augment_args(Command::new(component).no_binary_name(true).disable_help_flag(true));
    let mut command = go_flags::extend_command(command).args_override_self(true);
    command.build();

    // One word holds a flag with its value, so a missing value must not take the next flag.
    let words: Vec<String> = words.collect();
    let lacks_value = |word: &&String| go_flags::lacks_value(&command, word);
    if let Some(word) = words.iter().find(lacks_value) {
        bail!("--{component}-arg {}: expected FLAG=VALUE", name_of(word));
    }

    let words = go_flags::normalize(&command, words.into_iter().map(std::ffi::OsString::from));
    command.try_get_matches_from(words).map_err(|error| {
        let text = error.render().to_string();
        let text = text.strip_prefix("error: ").unwrap_or(&text);
        anyhow!("--{component}-arg: {}", text.lines().next().unwrap_or_default())
    })
}

/// Warns about each flag that a component accepts only for compatibility with upstream.
pub fn warn_of_ignored<F: Args>(component: &'static str, given: &[String]) -> Result<()> {
    let matches = parse::<F>(component, &[], Vec::new(), given)?;
    for flag in component::accepted::without_effect(&F::augment_args(Command::new(component)), &matches) {
        tracing::warn!("{component}: {flag} has no effect in Isopod");
    }
    Ok(())
}

impl NodeFlags {
    pub fn kubelet(&self) -> Result<kubelet::Flags> {
        let defaults = self.resolv_conf_word().into_iter().chain(self.emulation_word()).collect();
        let matches = parse::<kubelet::Flags>("kubelet", KUBELET, defaults, &self.kubelet_arg)?;
        let mut flags = kubelet::Flags::from_arg_matches(&matches)?;
        flags.node_labels.extend(self.node_labels.iter().cloned());
        flags.register_with_taints.extend(self.register_with_taints.iter().cloned());
        Ok(flags)
    }

    /// `--emulated-version`, as every component takes it.
    pub fn emulation_word(&self) -> Option<String> {
        self.emulated_version.map(|version| format!("--emulated-version={}", version.0))
    }

    fn resolv_conf_word(&self) -> Option<String> {
        self.resolv_conf.as_ref().map(|file| format!("--resolv-conf={}", file.display()))
    }

    /// The kubelet's flags that were given.
    pub fn kubelet_values(&self) -> BTreeMap<String, String> {
        let value = |word: &String| word.split_once('=').map_or("true", |(_, value)| value).to_owned();
        self.kubelet_arg.iter().map(|word| (name_of(word).to_owned(), value(word))).collect()
    }

    pub fn kube_proxy(&self, cluster: &ClusterConfig, node: &str) -> Result<kube_proxy::Config> {
        let mut defaults = vec![
            format!("--cluster-cidr={}", join(&cluster.cluster_cidr)),
            format!("--service-cidr={}", join(&cluster.service_cidr)),
        ];
        defaults.extend(self.emulation_word());
        let matches = parse::<kube_proxy::Flags>("kube-proxy", KUBE_PROXY, defaults, &self.kube_proxy_arg)?;
        let mut flags = kube_proxy::Flags::from_arg_matches(&matches)?;
        flags.read_config_file()?;
        // Reserved, like their flags.
        (flags.hostname_override, flags.cluster_cidr) = (None, cluster.cluster_cidr.clone());
        flags.into_config(node)
    }

    /// The flags as a command line for another node.
    pub fn words(&self) -> Vec<String> {
        let flags = [
            ("node-labels", &self.node_labels),
            ("register-with-taints", &self.register_with_taints),
            ("kubelet-arg", &self.kubelet_arg),
            ("kube-proxy-arg", &self.kube_proxy_arg),
        ];
        let values =
            flags.iter().flat_map(|(flag, values)| values.iter().map(move |v| format!("--{flag}={v}")));
        values
            .chain(self.resolv_conf_word())
            .chain(self.emulation_word())
            .chain(self.selinux.then(|| "--selinux".to_owned()))
            .chain(self.evidence.evidence_max_size.map(|bytes| format!("--evidence-max-size={bytes}")))
            .chain(self.runtime.words())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn the_kubelet_gets_its_flags() {
        let node = NodeFlags {
            node_labels: words("a=b"),
            kubelet_arg: words("max-pods=100 max_pods=200 register-node=T --node-labels=c=d"),
            ..NodeFlags::default()
        };
        let kubelet = node.kubelet().unwrap();
        assert_eq!((kubelet.max_pods, kubelet.node_labels), (Some(200), words("c=d a=b")));
    }

    #[test]
    fn the_file_of_kube_proxy_overrides_no_reserved_setting() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n\
                        hostnameOverride: other\nclusterCIDR: 192.0.2.0/24\nconntrack: {min: 7}\n";
        std::fs::write(&file, settings).unwrap();
        let flags = NodeFlags {
            kube_proxy_arg: vec![format!("config={}", file.path().display())],
            ..NodeFlags::default()
        };
        let cluster = ClusterConfig::default();
        let config = flags.kube_proxy(&cluster, "node").unwrap();
        assert_eq!((config.node_name.as_str(), config.conntrack_min), ("node", 7));
        assert_eq!(config.local_traffic, kube_proxy::LocalTraffic::Cidrs(cluster.cluster_cidr));
    }

    #[test]
    fn errors_name_the_rejected_component_flag() {
        let kubelet = |arg: &str| {
            let node = NodeFlags { kubelet_arg: words(arg), ..NodeFlags::default() };
            node.kubelet().err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert_eq!(
            kubelet("hostname-override=x"),
            "--kubelet-arg hostname-override: use --node-name instead"
        );
        assert_eq!(kubelet("kubeconfig=x"), "--kubelet-arg kubeconfig: this flag is managed by isopod");
        assert!(kubelet("pod-infra-container-image=x").ends_with("use --pod-infra-container-image instead"));
        assert_eq!(kubelet("node_ip=::1"), "--kubelet-arg node-ip: use --node-ip instead");
        assert_eq!(kubelet("config max-pods=1"), "--kubelet-arg config: expected FLAG=VALUE");
        assert_eq!(kubelet("no-such=1"), "--kubelet-arg: unexpected argument '--no-such' found");
        assert!(kubelet("max-pods=many").starts_with("--kubelet-arg: invalid value 'many' for '--max-pods"));
    }
}
