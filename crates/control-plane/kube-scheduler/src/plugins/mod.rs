//! The filter and score plugins. All are pure: they read a pod, a profile and the [cache](crate::cache).

pub mod devices;
pub(crate) mod ranking;
pub mod relations;
pub mod rows;
pub mod volumes;

use std::borrow::Cow;

/// Why a node is not feasible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub plugin: &'static str,
    pub reasons: Vec<Cow<'static, str>>,
    /// Whether evicting pods could change it.
    pub resolvable: bool,
    /// An error that aborts the attempt, even if other nodes are feasible.
    pub aborts: bool,
}

impl Rejection {
    pub fn new(plugin: &'static str, reason: impl Into<Cow<'static, str>>, resolvable: bool) -> Rejection {
        Rejection { plugin, reasons: vec![reason.into()], resolvable, aborts: false }
    }
}
