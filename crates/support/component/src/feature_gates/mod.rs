//! Upstream's feature gates. [`table`] says what Isopod does about each; flags, configuration files, the metric and
//! docs/reference/feature-gates.md follow from it.

mod emulation;
mod gate;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;

use apimachinery::version::Minor;
pub use emulation::{EmulatedVersion, InvalidVersion};
pub use gate::Component;
use gate::{Gate, Support};
use metrics::Families;
use table::{ALIASES, GATES};

use crate::boolean;

const FLAG: &str = "feature-gates";
const VERSION_FLAG: &str = "emulated-version";

/// The gates that are set, and the version whose defaults the others have.
///
/// As clap's `Args`, it is `--feature-gates` and `--emulated-version` of a control plane component.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    /// Lists such as `A=true,B=false`. The last value of a gate wins.
    pub lists: Vec<String>,
    pub emulated: EmulatedVersion,
}

/// Why a setting stops the start. The first three are upstream's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GateError {
    #[error("{0} without true or false")]
    NoValue(String),
    #[error("unrecognized feature gate: {0}")]
    Unknown(String),
    #[error("cannot set feature gate {name} to {value}, feature is locked to {}", !*.value)]
    Locked { name: &'static str, value: bool },
    /// Ignoring it would be unsafe.
    #[error("{name}={value} is not supported")]
    Security { name: &'static str, value: bool },
}

/// A setting that a component accepts and cannot honour.
#[derive(Debug, PartialEq, Eq)]
pub struct Ignored {
    name: &'static str,
    value: bool,
    why: String,
}

impl fmt::Display for Ignored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the feature gate {}={} has no effect{}", self.name, self.value, self.why)
    }
}

impl FeatureGates {
    /// One list, as `--feature-gates` takes it.
    pub fn of(list: &str) -> FeatureGates {
        FeatureGates { lists: vec![list.to_owned()], ..FeatureGates::default() }
    }

    /// The field `featureGates` of a configuration file.
    pub fn of_field(gates: &BTreeMap<String, bool>) -> FeatureGates {
        let lists = gates.iter().map(|(name, value)| format!("{name}={value}")).collect();
        FeatureGates { lists, ..FeatureGates::default() }
    }

    /// The same settings over the defaults of `version`.
    #[must_use]
    pub fn emulating(self, version: Minor) -> FeatureGates {
        FeatureGates { emulated: EmulatedVersion(version), ..self }
    }

    /// The version of Kubernetes whose APIs and defaults are in effect.
    pub fn version(&self) -> Minor {
        self.emulated.0
    }

    fn gates(&self) -> impl Iterator<Item = Gate> {
        let version = self.version();
        GATES.iter().map(move |gate| gate.in_version(version))
    }

    fn find(&self, name: &str) -> Option<Gate> {
        self.gates().find(|gate| gate.name == name)
    }

    /// Whether a feature is on: as set if the gate is a switch in Isopod, else as Isopod is built.
    pub fn is_on(&self, name: &str) -> bool {
        self.find(name).is_some_and(|gate| match gate.support {
            Support::Always => true,
            Support::Missing => false,
            Support::Partly | Support::NotApplicable => gate.default,
            Support::Switch(_) | Support::Group => {
                self.given(name).or_else(|| self.given(gate.stage.group()?)).unwrap_or(gate.default)
            }
        })
    }

    /// Refuses what stops a component's start, and returns what it cannot honour.
    pub fn check(&self, component: Component) -> Result<Vec<Ignored>, GateError> {
        let mut settings = BTreeMap::new();
        for (name, value) in self.settings() {
            let value = value.ok_or_else(|| GateError::NoValue(name.to_owned()))?;
            let gate = self.find(name).ok_or_else(|| GateError::Unknown(name.to_owned()))?;
            settings.insert(gate.name, (gate, value));
        }
        let mut ignored = vec![];
        for (name, (gate, value)) in settings {
            if gate.locked && value != gate.default {
                return Err(GateError::Locked { name, value });
            }
            if gate.stops(component, value) {
                return Err(GateError::Security { name, value });
            }
            ignored.extend(self.why_ignored(&gate, value, component).map(|why| Ignored { name, value, why }));
        }
        Ok(ignored)
    }

    /// For a component that starts: checks the gates, logs those that it ignores, and registers the metric.
    pub fn activate(&self, component: Component, families: &Families) -> Result<(), GateError> {
        for ignored in self.check(component)? {
            tracing::warn!("{component}: {ignored}");
        }
        self.publish(families);
        Ok(())
    }

    /// Sets `kubernetes_feature_enabled`, and applies the gate that concerns the metrics themselves.
    pub fn publish(&self, families: &Families) {
        families.show_native_histograms(self.is_on("NativeHistograms"));

        let help = "[BETA] Whether a feature is on, by the name and stage of its gate.";
        let enabled = families.gauge("kubernetes_feature_enabled", help, &["name", "stage"]);
        for gate in self.gates().filter(|gate| !gate.removed) {
            enabled.set(&[gate.name, gate.stage.label()], f64::from(u8::from(self.is_on(gate.name))));
        }
    }

    /// The names and values in order; `None` for a value that is no boolean.
    fn settings(&self) -> impl Iterator<Item = (&str, Option<bool>)> {
        let settings = self.lists.iter().flat_map(|list| list.split(',')).map(str::trim);
        settings.filter(|setting| !setting.is_empty()).map(|setting| {
            let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
            let value = Some(value.trim()).filter(|value| !value.is_empty());
            let name = name.trim().trim_start_matches("kube:");
            let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, gate)| *gate);
            (name, value.and_then(boolean::parse))
        })
    }

    fn given(&self, name: &str) -> Option<bool> {
        self.settings().filter(|(given, _)| *given == name).last()?.1
    }

    /// The end of the warning, if the component does not behave as the value demands.
    fn why_ignored(&self, gate: &Gate, value: bool, component: Component) -> Option<String> {
        match gate.support {
            Support::Always if !value => Some(": the feature is always on".to_owned()),
            Support::Missing if value => Some(": Isopod does not have the feature".to_owned()),
            Support::Partly if value => Some(": Isopod has only the feature's API".to_owned()),
            Support::Partly if gate.default => Some(": the feature's API is always on".to_owned()),
            Support::NotApplicable if value != gate.default => {
                Some(": it does not apply to Isopod".to_owned())
            }
            Support::Switch(owners) if !owners.contains(&component) && value != gate.default => {
                Some(format!(" here: it is a switch of {}", gate::names(owners)))
            }
            Support::Group => {
                let follows = |member: &Gate| {
                    member.stage == gate.stage
                        && member.support != Support::Group
                        && self.given(member.name).is_none()
                };
                let is_ignored = |member: &Gate| {
                    value != member.default && self.why_ignored(member, value, component).is_some()
                };
                let names: Vec<_> =
                    self.gates().filter(follows).filter(is_ignored).map(|gate| gate.name).collect();
                (!names.is_empty()).then(|| format!(" on {}", names.join(", ")))
            }
            _ => None,
        }
    }
}

impl clap::FromArgMatches for FeatureGates {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let versions = matches.get_many::<EmulatedVersion>(VERSION_FLAG);
        Ok(FeatureGates {
            lists: matches.get_many::<String>(FLAG).into_iter().flatten().cloned().collect(),
            emulated: versions.and_then(|mut versions| versions.next_back()).copied().unwrap_or_default(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for FeatureGates {
    fn augment_args(command: clap::Command) -> clap::Command {
        // The components of the control plane all refuse the same.
        let checked =
            |list: &str| FeatureGates::of(list).check(Component::ApiServer).map(|_| list.to_owned());
        command.args([
            clap::Arg::new(FLAG)
                .long(FLAG)
                .help("Features to turn on or off, as comma-separated NAME=true|false")
                .value_name("GATES")
                .num_args(0..=1)
                .default_missing_value("")
                .action(clap::ArgAction::Append)
                .value_parser(checked),
            clap::Arg::new(VERSION_FLAG)
                .long(VERSION_FLAG)
                .help(format!("Use the APIs and feature gate defaults of Kubernetes {}", Minor::PREVIOUS))
                .value_name("VERSION")
                .num_args(0..=1)
                .default_missing_value("")
                .action(clap::ArgAction::Append)
                .value_parser(clap::value_parser!(EmulatedVersion)),
        ])
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}
