//! What is known of one gate.

use std::fmt;

use apimachinery::version::Minor;

/// The components that take feature gates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    ApiServer,
    ControllerManager,
    Scheduler,
    Kubelet,
    Proxy,
}

pub(super) fn names(components: &[Component]) -> String {
    components.iter().map(Component::to_string).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Component::ApiServer => "kube-apiserver",
            Component::ControllerManager => "kube-controller-manager",
            Component::Scheduler => "kube-scheduler",
            Component::Kubelet => "kubelet",
            Component::Proxy => "kube-proxy",
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Alpha,
    Beta,
    Stable,
    Deprecated,
}

impl Stage {
    /// As in upstream's metric.
    pub(super) fn label(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
            Stage::Stable => "",
            Stage::Deprecated => "DEPRECATED",
        }
    }

    /// The gate that sets all others of this stage that are not named.
    pub(super) fn group(self) -> Option<&'static str> {
        match self {
            Stage::Alpha => Some("AllAlpha"),
            Stage::Beta => Some("AllBeta"),
            Stage::Stable | Stage::Deprecated => None,
        }
    }
}

/// What Isopod does about a gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    /// Isopod has the feature, and it cannot be turned off.
    Always,
    /// These components turn the feature on and off.
    Switch(&'static [Component]),
    /// Its fields or resources are validated and stored, but Isopod's components do not act on them.
    Partly,
    Missing,
    /// It chooses between upstream's implementations, or is for Windows or cloud providers.
    NotApplicable,
    /// `AllAlpha` or `AllBeta`.
    Group,
}

/// The components that do not start if a gate is changed, because it bears on their security.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Guard {
    ControlPlane,
    ControlPlaneAndKubelet,
}

#[derive(Clone, Copy)]
pub(super) struct Gate {
    pub(super) name: &'static str,
    pub(super) stage: Stage,
    pub(super) default: bool,
    /// The stage and the default in the previous version.
    pub(super) previous: (Stage, bool),
    /// Whether upstream no longer knows the name.
    pub(super) removed: bool,
    pub(super) locked: bool,
    pub(super) support: Support,
    /// What Isopod does under emulation. It differs from `support` if the gate has changed its meaning.
    pub(super) previous_support: Support,
    pub(super) guard: Option<Guard>,
}

pub(super) const fn gate(name: &'static str, stage: Stage, default: bool, support: Support) -> Gate {
    Gate {
        name,
        stage,
        default,
        previous: (stage, default),
        removed: false,
        locked: false,
        support,
        previous_support: support,
        guard: None,
    }
}

impl Gate {
    pub(super) const fn was(self, stage: Stage, default: bool) -> Gate {
        Gate { previous: (stage, default), ..self }
    }

    /// The previous version lacks the gate, so it is off there.
    pub(super) const fn added(self) -> Gate {
        self.was(Stage::Alpha, false)
    }

    pub(super) const fn previously(self, support: Support) -> Gate {
        Gate { previous_support: support, ..self }
    }

    pub(super) const fn removed(self) -> Gate {
        Gate { removed: true, ..self }
    }

    /// The gate as a version of Kubernetes has it.
    pub(super) fn in_version(self, version: Minor) -> Gate {
        if version == Minor::CURRENT {
            return self;
        }
        Gate {
            stage: self.previous.0,
            default: self.previous.1,
            support: self.previous_support,
            removed: false,
            ..self
        }
    }

    pub(super) const fn locked(self) -> Gate {
        Gate { locked: true, ..self }
    }

    pub(super) const fn guards(self, guard: Guard) -> Gate {
        Gate { guard: Some(guard), ..self }
    }

    /// The value that its guard refuses. For a group, that is the opposite of most members' default.
    pub(super) fn unsafe_value(&self) -> bool {
        if self.support == Support::Group { self.stage == Stage::Alpha } else { !self.default }
    }

    pub(super) fn stops(&self, component: Component, value: bool) -> bool {
        let is_guarded = match component {
            Component::ApiServer | Component::ControllerManager | Component::Scheduler => {
                self.guard.is_some()
            }
            Component::Kubelet => self.guard == Some(Guard::ControlPlaneAndKubelet),
            Component::Proxy => false,
        };
        is_guarded && value == self.unsafe_value()
    }
}
