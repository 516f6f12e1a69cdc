//! Flags of the control plane's components, set through `isopod server` and `up`: `--kube-apiserver-arg event-ttl=2h`.

use anyhow::{Result, bail};
use clap::{ArgMatches, Args, FromArgMatches as _};
use component::feature_gates::Component;
use kube_apiserver::{AuthenticationFlags, AuthorizationFlags, security};
use node::flags::{NodeFlags, ReservedFlags, parse, warn_of_ignored};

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
    /// Run no controller manager, so that another can take its place
    #[arg(long)]
    pub disable_controller_manager: bool,
    /// Run no scheduler, so that another can take its place
    #[arg(long)]
    pub disable_scheduler: bool,
}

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

impl ControlPlaneFlags {
    /// Passes the server's `--emulated-version` on. A component's own flag comes later, and so overrides it.
    pub fn with_emulation(&self, node: &NodeFlags) -> ControlPlaneFlags {
        let extended = |given: &[String]| node.emulation_word().iter().chain(given).cloned().collect();
        ControlPlaneFlags {
            kube_apiserver_arg: extended(&self.kube_apiserver_arg),
            kube_controller_manager_arg: extended(&self.kube_controller_manager_arg),
            kube_scheduler_arg: extended(&self.kube_scheduler_arg),
            ..*self
        }
    }

    /// How `componentstatuses` finds out whether the scheduler and the controller manager are healthy.
    pub fn component_probes(&self) -> Vec<(&'static str, kube_apiserver::Component)> {
        use kube_apiserver::Component::{Port, Within};

        // A replacement is expected at upstream's port.
        vec![
            ("scheduler", if self.disable_scheduler { Port(10259) } else { Within }),
            ("controller-manager", if self.disable_controller_manager { Port(10257) } else { Within }),
        ]
    }

    /// The flags that override the API server's configuration, if there are any. `node_ports` is the server's
    /// `--service-node-port-range`.
    pub fn kube_apiserver(&self, node_ports: Option<&str>) -> Result<Option<ArgMatches>> {
        let has_any = !self.kube_apiserver_arg.is_empty() || node_ports.is_some();
        has_any.then(|| self.kube_apiserver_matches(node_ports)).transpose()
    }

    fn kube_apiserver_matches(&self, node_ports: Option<&str>) -> Result<ArgMatches> {
        let ports = node_ports.iter().map(|range| format!("--service-node-port-range={range}"));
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

/// Fails if the API server would reject the values of `--kube-apiserver-arg`, or the files of its protections.
pub fn check_api_server(given: &ControlPlaneFlags, node_ports: Option<&str>) -> Result<()> {
    let flags = kube_apiserver::Flags::from_arg_matches(&given.kube_apiserver_matches(node_ports)?)?;
    flags.check_given()?;
    flags.audit.audit_policy_file.as_deref().map(kube_apiserver::audit::read_policy).transpose()?;
    check_access(&flags.authentication, &flags.authorization)
}

/// Fails if the API server would reject these flags, or the files that they name.
pub fn check_access(authentication: &AuthenticationFlags, authorization: &AuthorizationFlags) -> Result<()> {
    let mut security = security::Config::default();
    authentication.apply(None, &mut security)?;
    authorization.apply(&["Node", "RBAC"], &mut security)?;

    if let Some(security::Authentication::File { path, config, .. }) = &security.authentication
        && let Some(error) = config.validate(&[]).first()
    {
        bail!("{}: {error}", path.display());
    }
    Ok(())
}

/// Fails if a component would reject its flags, and warns about those that it ignores.
pub fn check(given: &ControlPlaneFlags, node_ports: Option<&str>) -> Result<()> {
    check_api_server(given, node_ports)?;
    given.kube_controller_manager(vec![], vec![])?;
    given.kube_scheduler(vec![])?;

    warn_of_ignored::<kube_apiserver::Flags>("kube-apiserver", &given.kube_apiserver_arg)?;
    warn_of_ignored::<kube_controller_manager::Flags>(
        "kube-controller-manager",
        &given.kube_controller_manager_arg,
    )?;
    warn_of_ignored::<kube_scheduler::Flags>("kube-scheduler", &given.kube_scheduler_arg)?;

    if given.disable_controller_manager && !given.kube_controller_manager_arg.is_empty() {
        tracing::warn!("--kube-controller-manager-arg is ignored because of --disable-controller-manager");
    }
    if given.disable_scheduler && !given.kube_scheduler_arg.is_empty() {
        tracing::warn!("--kube-scheduler-arg is ignored because of --disable-scheduler");
    }
    Ok(())
}

/// Logs the warnings about feature gates that the control plane would log at its start.
pub fn warn_of_control_plane_gates(given: &ControlPlaneFlags) -> Result<()> {
    let api_server = kube_apiserver::Flags::from_arg_matches(&given.kube_apiserver_matches(None)?)?;

    for (component, gates) in [
        (Component::ApiServer, api_server.feature_gates),
        (Component::ControllerManager, given.kube_controller_manager(vec![], vec![])?.feature_gates),
        (Component::Scheduler, given.kube_scheduler(vec![])?.feature_gates),
    ] {
        gates.activate(component, &Default::default())?;
    }
    Ok(())
}

/// Logs the warnings about their settings that the kubelet and kube-proxy would log at their start.
pub fn warn_of_node_settings(node: &node::Config) -> Result<()> {
    let mut config = kubelet::Config::new("", &node.data_dir, &node.run_dir);
    config.container_runtime_endpoint = node.container_runtime_endpoint.clone();
    node.components.kubelet()?.apply(&mut config)?;

    let proxy = node.components.kube_proxy(&node.cluster, "node")?;
    Ok(proxy.feature_gates.activate(Component::Proxy, &Default::default())?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::flags_of;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn the_controller_manager_gets_its_flags() {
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
    fn the_emulated_version_reaches_every_component_that_has_none_of_its_own() {
        let flags = flags_of("--emulated-version=kube=1.36 --kube-scheduler-arg=emulated-version=1.37");

        let given = flags.control_plane.with_emulation(&flags.node);
        let api_server = given.kube_apiserver(None).unwrap().unwrap();
        let versions = [
            kube_apiserver::Flags::from_arg_matches(&api_server).unwrap().feature_gates.emulated,
            given.kube_controller_manager(vec![], vec![]).unwrap().feature_gates.emulated,
            flags.node.kubelet().unwrap().emulated_version.unwrap(),
            flags.node.kube_proxy(&flags.node_config().cluster, "node").unwrap().feature_gates.emulated,
            given.kube_scheduler(vec![]).unwrap().feature_gates.emulated,
        ];
        assert_eq!(versions.map(|version| version.0.to_string()), ["1.36", "1.36", "1.36", "1.36", "1.37"]);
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
            let flags = flags_of(argument);
            let error = check(&flags.control_plane, flags.service_node_port_range.as_deref())
                .unwrap_err()
                .to_string();
            assert!(error.contains(want), "{error}");
        }
    }
}
