//! Flags of single components, set through `isopod server`, `up` and `agent`: `--kubelet-arg max-pods=200`.

use anyhow::{Result, anyhow, bail};
use clap::{ArgMatches, Args, Command, FromArgMatches as _};

use crate::settings::runtime_flags::RuntimeFlags;
use crate::settings::{FlagValues, Part, ServerFlags, go_flags, join};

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
    pub runtime: RuntimeFlags,
}

/// Flags of the components of the control plane.
#[derive(Clone, Debug, Default, Args)]
pub struct ControlPlaneFlags {
    /// Extra flag for the API server, such as event-ttl=2h; may be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    pub kube_apiserver_arg: Vec<String>,
    /// Extra flag for the controller manager; may be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    pub kube_controller_manager_arg: Vec<String>,
    /// Extra flag for the scheduler, such as config=FILE; may be repeated
    #[arg(long, value_name = "FLAG=VALUE")]
    pub kube_scheduler_arg: Vec<String>,
}

/// Component flags that `isopod` sets itself, each with the `isopod` flag that controls it (empty if there is none).
type ReservedFlags = &'static [(&'static str, &'static str)];

const KUBE_APISERVER: ReservedFlags = &[
    ("advertise-address", "--advertise-address"),
    ("bind-address", "--bind-address"),
    ("secure-port", "--https-listen-port"),
    ("service-cluster-ip-range", "--service-cidr"),
    ("etcd-servers", "--datastore-endpoint"),
    ("etcd-cafile", "--datastore-cafile"),
    ("etcd-certfile", "--datastore-certfile"),
    ("etcd-keyfile", "--datastore-keyfile"),
];
const KUBE_CONTROLLER_MANAGER: ReservedFlags = &[
    ("kubeconfig", ""),
    ("cluster-cidr", "--cluster-cidr"),
    ("service-cluster-ip-range", "--service-cidr"),
    ("leader-elect", "--cluster-init"),
];
const KUBE_SCHEDULER: ReservedFlags = &[("kubeconfig", ""), ("leader-elect", "--cluster-init")];
const KUBELET: ReservedFlags = &[
    ("kubeconfig", ""),
    ("hostname-override", "--node-name"),
    ("node-ip", "--node-ip"),
    ("container-runtime-endpoint", "--container-runtime-endpoint"),
    ("cluster-dns", "--cluster-dns"),
    ("cluster-domain", "--cluster-domain"),
    ("pod-manifest-path", "--pod-manifest-path"),
    ("cgroup-root", "--cgroup-root"),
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
fn parse<F: Args>(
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

impl NodeFlags {
    pub fn kubelet(&self) -> Result<kubelet::Flags> {
        let defaults = self.resolv_conf_word().into_iter().collect();
        let matches = parse::<kubelet::Flags>("kubelet", KUBELET, defaults, &self.kubelet_arg)?;
        let mut flags = kubelet::Flags::from_arg_matches(&matches)?;
        flags.node_labels.extend(self.node_labels.iter().cloned());
        flags.register_with_taints.extend(self.register_with_taints.iter().cloned());
        Ok(flags)
    }

    fn resolv_conf_word(&self) -> Option<String> {
        self.resolv_conf.as_ref().map(|file| format!("--resolv-conf={}", file.display()))
    }

    /// The kubelet's flags that were given.
    pub fn kubelet_values(&self) -> FlagValues {
        let value = |word: &String| word.split_once('=').map_or("true", |(_, value)| value).to_owned();
        self.kubelet_arg.iter().map(|word| (name_of(word).to_owned(), value(word))).collect()
    }

    pub fn kube_proxy(&self, cluster: &ServerFlags, node: &str) -> Result<kube_proxy::Config> {
        let defaults = vec![
            format!("--cluster-cidr={}", join(&cluster.cluster_cidr)),
            format!("--service-cidr={}", join(&cluster.service_cidr)),
        ];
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
            .chain(self.selinux.then(|| "--selinux".to_owned()))
            .chain(self.runtime.words())
            .collect()
    }
}

impl ControlPlaneFlags {
    /// Overrides the server's configuration with the flags.
    pub fn kube_apiserver(&self, cluster: &ServerFlags, config: &mut kube_apiserver::Config) -> Result<()> {
        config.serves_resource_metrics = cluster.has(Part::MetricsServer);
        if self.kube_apiserver_arg.is_empty() && cluster.service_node_port_range.is_none() {
            return Ok(());
        }
        kube_apiserver::Flags::apply_given(&self.kube_apiserver_matches(cluster)?, config)
    }

    fn kube_apiserver_matches(&self, cluster: &ServerFlags) -> Result<ArgMatches> {
        let ports =
            cluster.service_node_port_range.iter().map(|range| format!("--service-node-port-range={range}"));
        parse::<kube_apiserver::Flags>(
            "kube-apiserver",
            KUBE_APISERVER,
            ports.collect(),
            &self.kube_apiserver_arg,
        )
    }

    /// `defaults` are flags of the server's; its `controllers` run unless the user turns them off.
    pub fn kube_controller_manager(
        &self,
        defaults: Vec<String>,
        controllers: Vec<String>,
    ) -> Result<kube_controller_manager::Config> {
        let given = &self.kube_controller_manager_arg;
        let matches = parse::<kube_controller_manager::Flags>(
            "kube-controller-manager",
            KUBE_CONTROLLER_MANAGER,
            defaults,
            given,
        )?;
        let mut config: kube_controller_manager::Config =
            kube_controller_manager::Flags::from_arg_matches(&matches)?.into();
        make_optional(&mut config.serving);
        // The first entry that names a controller decides.
        config.controllers.retain(|entry| entry != "*");
        config.controllers.extend(controllers);
        Ok(config)
    }

    pub fn kube_scheduler(&self, defaults: Vec<String>) -> Result<kube_scheduler::Configuration> {
        let given = &self.kube_scheduler_arg;
        let matches = parse::<kube_scheduler::Flags>("kube-scheduler", KUBE_SCHEDULER, defaults, given)?;
        let flags = kube_scheduler::Flags::from_arg_matches(&matches)?;
        if flags.write_config_to.is_some() {
            tracing::warn!(
                "write-config-to in --kube-scheduler-arg is ignored; only the command `isopod kube-scheduler` supports it"
            );
        }
        let mut configuration = flags.configuration()?;
        make_optional(&mut configuration.serving);
        Ok(configuration)
    }
}

/// Makes serving optional: another control plane on this machine may hold the port.
fn make_optional(serving: &mut Option<component::flags::Serving>) {
    if let Some(serving) = serving {
        serving.optional = true;
    }
}

/// Fails if a component would reject its flags.
pub fn check(flags: &ServerFlags) -> Result<()> {
    kube_apiserver::Flags::from_arg_matches(&flags.control_plane.kube_apiserver_matches(flags)?)?
        .check_given()?;
    flags.control_plane.kube_controller_manager(vec![], vec![])?;
    flags.control_plane.kube_scheduler(vec![])?;
    check_node(flags)
}

pub fn check_node(flags: &ServerFlags) -> Result<()> {
    flags.node.kubelet()?;
    flags.node.kube_proxy(flags, "node").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn components_get_their_flags() {
        let node = NodeFlags {
            node_labels: words("a=b"),
            kubelet_arg: words("max-pods=100 max_pods=200 register-node=T --node-labels=c=d"),
            ..NodeFlags::default()
        };
        let kubelet = node.kubelet().unwrap();
        assert_eq!((kubelet.max_pods, kubelet.node_labels), (Some(200), words("c=d a=b")));

        let control_plane = ControlPlaneFlags {
            kube_controller_manager_arg: words("controllers=*,-cronjob-controller concurrent-gc-syncs=3"),
            ..ControlPlaneFlags::default()
        };
        let defaults = words("--concurrent-gc-syncs=9 --allocate-node-cidrs=true");
        let config = control_plane.kube_controller_manager(defaults, words("* x")).unwrap();
        assert_eq!(config.controllers, ["-cronjob-controller", "*", "x"]);
        assert_eq!((config.concurrent_gc_syncs, config.allocate_node_cidrs), (3, true));
    }

    #[test]
    fn the_file_of_kube_proxy_overrides_no_reserved_setting() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let settings = "apiVersion: kubeproxy.config.k8s.io/v1alpha1\nkind: KubeProxyConfiguration\n\
                        hostnameOverride: other\nclusterCIDR: 192.0.2.0/24\nconntrack: {min: 7}\n";
        std::fs::write(&file, settings).unwrap();
        let line = ["isopod".to_owned(), format!("--kube-proxy-arg=config={}", file.path().display())];
        let matches = ServerFlags::augment_args(Command::new("isopod")).get_matches_from(line);
        let flags = ServerFlags::from_arg_matches(&matches).unwrap();
        let config = flags.node.kube_proxy(&flags, "node").unwrap();
        assert_eq!((config.node_name.as_str(), config.conntrack_min), ("node", 7));
        assert_eq!(config.local_traffic, kube_proxy::LocalTraffic::Cidrs(flags.cluster_cidr));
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
        assert_eq!(kubelet("node_ip=::1"), "--kubelet-arg node-ip: use --node-ip instead");
        assert_eq!(kubelet("config max-pods=1"), "--kubelet-arg config: expected FLAG=VALUE");
        assert_eq!(kubelet("no-such=1"), "--kubelet-arg: unexpected argument '--no-such' found");
        assert!(kubelet("max-pods=many").starts_with("--kubelet-arg: invalid value 'many' for '--max-pods"));
    }

    #[test]
    fn security_settings_that_cannot_be_honoured_are_refused_before_the_start() {
        for (argument, want) in [
            ("--kube-apiserver-arg=enable-admission-plugins=PodSecurityPolicy", "PodSecurityPolicy"),
            ("--kube-apiserver-arg=allow-privileged=false", "allow-privileged"),
            ("--kube-controller-manager-arg=enable-garbage-collector=false", "enable-garbage-collector"),
            (
                "--kube-controller-manager-arg=feature-gates=RotateKubeletServerCertificate=false",
                "RotateKubelet",
            ),
            ("--service-node-port-range=9-8", "expected FIRST-LAST"),
            ("--kube-scheduler-arg=tls-sni-cert-key=a,b", "tls-sni-cert-key"),
        ] {
            let matches =
                ServerFlags::augment_args(Command::new("isopod")).get_matches_from(["isopod", argument]);
            let error = check(&ServerFlags::from_arg_matches(&matches).unwrap()).unwrap_err().to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
