//! Isopod's flags as they are collected from the old installation, with what cannot be carried over.

use std::collections::BTreeMap;

use component::feature_gates::{Component, FeatureGates, GateError};
use terminal::command;

/// Values by the flag's name, without dashes.
pub type Flags = BTreeMap<String, Vec<String>>;

pub const API_SERVER: &str = "kube-apiserver-arg";
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager-arg";
pub const SCHEDULER: &str = "kube-scheduler-arg";
pub const KUBELET: &str = "kubelet-arg";
pub const KUBE_PROXY: &str = "kube-proxy-arg";

/// Flags of components for which Isopod has a flag of its own.
const OWN_FLAGS: &[(&str, &str, &str)] = &[
    (API_SERVER, "advertise-address", "advertise-address"),
    (API_SERVER, "bind-address", "bind-address"),
    (API_SERVER, "secure-port", "https-listen-port"),
    (API_SERVER, "service-cluster-ip-range", "service-cidr"),
    (API_SERVER, "encryption-provider-config", "encryption-provider-config"),
    (
        API_SERVER,
        "encryption-provider-config-automatic-reload",
        "encryption-provider-config-automatic-reload",
    ),
    (CONTROLLER_MANAGER, "cluster-cidr", "cluster-cidr"),
    (CONTROLLER_MANAGER, "service-cluster-ip-range", "service-cidr"),
    (KUBELET, "hostname-override", "node-name"),
    (KUBELET, "node-ip", "node-ip"),
    (KUBELET, "container-runtime-endpoint", "container-runtime-endpoint"),
    (KUBELET, "cluster-dns", "cluster-dns"),
    (KUBELET, "cluster-domain", "cluster-domain"),
    (KUBELET, "pod-manifest-path", "pod-manifest-path"),
    (KUBELET, "pod-infra-container-image", "pod-infra-container-image"),
    (KUBELET, "cgroup-root", "cgroup-root"),
];

#[derive(Debug, Default)]
pub struct Settings {
    pub flags: Flags,
    /// Configuration files that the old installation does not have in this form.
    pub generated: Vec<GeneratedFile>,
    /// The texts of further drop-in files for containerd, in their order.
    pub containerd_drop_ins: Vec<String>,
    /// k3s' `flannel-external-ip`, which becomes an annotation of each node.
    pub flannel_uses_external_ips: bool,
    /// The variables that name HTTP proxies.
    pub proxies: BTreeMap<String, String>,
    pub notes: Vec<String>,
    pub refusals: Vec<String>,
    /// The names given to `--ignore`.
    pub ignored: Vec<String>,
}

#[derive(Debug)]
pub struct GeneratedFile {
    pub name: &'static str,
    pub component: &'static str,
    /// The component's flag that names the file.
    pub flag: &'static str,
    pub text: String,
}

impl Settings {
    pub fn get(&self, flag: &str) -> Option<&str> {
        last(&self.flags, flag)
    }

    pub fn set(&mut self, flag: &str, value: impl ToString) {
        self.flags.insert(flag.to_owned(), vec![value.to_string()]);
    }

    pub fn set_default(&mut self, flag: &str, value: impl ToString) {
        if self.get(flag).is_none() {
            self.set(flag, value);
        }
    }

    pub fn add(&mut self, flag: &str, value: &str) {
        let values = self.flags.entry(flag.to_owned()).or_default();
        values.retain(|known| known != value);
        values.push(value.to_owned());
    }

    /// Whether Isopod's own `part` runs.
    pub fn has(&self, part: &str) -> bool {
        !list(&self.flags, "disable").any(|disabled| disabled == part)
    }

    /// The value of a component's flag.
    pub fn argument(&self, component: &str, name: &str) -> Option<&str> {
        self.flags.get(component)?.iter().rev().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Removes the flag of a component, and returns its value.
    pub fn take_argument(&mut self, component: &str, name: &str) -> Option<String> {
        let value = self.argument(component, name)?.to_owned();
        self.flags.get_mut(component)?.retain(|word| word.split('=').next() != Some(name));
        Some(value)
    }

    pub fn add_default_argument(&mut self, component: &str, name: &str, value: &str) {
        if self.argument(component, name).is_none() {
            self.add_argument(component, name, value);
        }
    }

    /// Carries over the flag of a component.
    pub fn add_argument(&mut self, component: &str, name: &str, value: &str) {
        if self.leaves_out(name) {
            return;
        }
        if let Some((.., own)) = OWN_FLAGS.iter().find(|row| (row.0, row.1) == (component, name)) {
            return self.set(own, value);
        }

        match (component, name) {
            (KUBE_PROXY, "proxy-mode") if value == "ipvs" => {
                self.refuse(name, "kube-proxy uses IPVS, and Isopod's uses nftables");
            }
            (KUBE_PROXY, "proxy-mode") | (_, "leader-elect") => {}
            (API_SERVER, "etcd-prefix" | "etcd-servers-overrides") => {
                self.refusals.push(format!("a store that is laid out by --{name} cannot be read"));
            }
            (_, "feature-gates") => {
                let mut gates: Vec<&str> =
                    value.split(',').map(str::trim).filter(|gate| !gate.is_empty()).collect();
                gates.retain(|gate| self.keeps_gate(gate.split('=').next().unwrap_or_default()));
                if !gates.is_empty() {
                    self.add(component, &format!("{name}={}", gates.join(",")));
                }
            }
            _ => self.add(component, &format!("{name}={value}")),
        }
    }

    /// Whether a feature gate comes along. One that Kubernetes has removed would keep its component from starting.
    pub fn keeps_gate(&mut self, name: &str) -> bool {
        let gates = FeatureGates::of_field(&[(name.to_owned(), true)].into());
        if !matches!(gates.check(Component::Kubelet), Err(GateError::Unknown(_))) {
            return !self.leaves_out(name);
        }

        let version = apimachinery::openapi::VERSION;
        let note = format!("the feature gate {name} is left behind: Kubernetes {version} has no such gate");
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
        false
    }

    pub fn ignores(&self, name: &str) -> bool {
        self.ignored.iter().any(|ignored| ignored == name)
    }

    /// Whether the user wants a setting left behind, which the plan then mentions.
    pub fn leaves_out(&mut self, name: &str) -> bool {
        if self.ignores(name) {
            self.notes.push(format!("{name} is left behind, as --ignore asks"));
        }
        self.ignores(name)
    }

    /// A refusal that `--ignore NAME` turns into a note.
    pub fn refuse(&mut self, name: &str, why: impl std::fmt::Display) {
        if self.ignores(name) {
            self.notes.push(why.to_string());
        } else {
            self.refusals.push(format!("{why}. To go on regardless, pass {}", command!("--ignore", name)));
        }
    }
}

pub fn last<'a>(flags: &'a Flags, name: &str) -> Option<&'a str> {
    flags.get(name)?.last().map(String::as_str).filter(|value| !value.is_empty())
}

/// The items of a flag that may be repeated and may have commas.
pub fn list<'a>(flags: &'a Flags, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = flags.get(name).into_iter().flatten();
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

/// The flags on the command line of a program that has no positional arguments after its subcommand.
pub fn parse_arguments(words: &[String]) -> Vec<(String, String)> {
    let mut words = words.iter().peekable();
    let mut flags = Vec::new();
    while let Some(word) = words.find(|word| word.starts_with('-')) {
        let word = word.trim_start_matches('-');
        let (name, value) = word.split_once('=').unwrap_or_else(|| {
            let value = words.next_if(|next| word.ends_with("-arg") || !next.starts_with('-'));
            (word, value.map_or("true", String::as_str))
        });
        flags.push((name.to_owned(), value.to_owned()));
    }
    flags
}
