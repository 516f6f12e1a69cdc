//! Amounts of resources, such as CPU and memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::quantity::{Format, Quantity};
use k8s_openapi::api::core::v1::Container;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

/// Amounts of resources: CPU in thousandths of a core, the others in their own unit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Resources {
    pub milli_cpu: i64,
    pub memory: i64,
    pub ephemeral_storage: i64,
    /// Huge pages, devices and whatever else nodes offer.
    pub extended: BTreeMap<Arc<str>, i64>,
}

impl Resources {
    /// Invalid quantities count as zero; the API server rejects them.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Resources {
        let mut out = Resources::default();
        for (name, amount) in pairs {
            let Ok(quantity) = Quantity::parse(amount) else { continue };
            match name {
                "cpu" => out.milli_cpu = quantity.milli_value(),
                "memory" => out.memory = quantity.value(),
                "ephemeral-storage" => out.ephemeral_storage = quantity.value(),
                "pods" => {}
                _ => {
                    out.extended.insert(name.into(), quantity.value());
                }
            }
        }
        out
    }

    pub fn from_map(map: &BTreeMap<String, String>) -> Resources {
        Resources::from_pairs(map.iter().map(|(name, amount)| (name.as_str(), amount.as_str())))
    }

    pub fn from_typed(map: Option<&BTreeMap<String, Text>>) -> Resources {
        Resources::from_pairs(map.into_iter().flatten().map(|(name, amount)| (name.as_str(), &*amount.0)))
    }

    /// Converts to API quantities, omitting zeros.
    pub fn to_typed(&self) -> BTreeMap<String, Text> {
        let binary = |amount: i64| Quantity::new(amount, Format::BinarySi);
        let cpu = Quantity::from_milli(self.milli_cpu, Format::DecimalSi);
        let own = [
            ("cpu", cpu),
            ("memory", binary(self.memory)),
            ("ephemeral-storage", binary(self.ephemeral_storage)),
        ];
        let extended =
            self.extended.iter().map(|(name, amount)| (&**name, Quantity::new(*amount, Format::DecimalSi)));
        let all = own.into_iter().chain(extended).filter(|(_, amount)| !amount.is_zero());
        all.map(|(name, amount)| (name.to_owned(), Text(amount.to_string()))).collect()
    }

    /// The amount of a resource by its name; CPU in thousandths.
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.milli_cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.ephemeral_storage,
            _ => self.extended.get(name).copied().unwrap_or(0),
        }
    }

    pub(crate) fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.milli_cpu = amount,
            "memory" => self.memory = amount,
            "ephemeral-storage" => self.ephemeral_storage = amount,
            _ => {
                self.extended.insert(name.into(), amount);
            }
        }
    }

    pub fn add(&mut self, other: &Resources) {
        self.combine(other, |mine, theirs| mine + theirs);
    }

    pub fn subtract(&mut self, other: &Resources) {
        self.combine(other, |mine, theirs| mine - theirs);
    }

    /// Raises each amount to at least the other's.
    pub fn at_least(&mut self, other: &Resources) {
        self.combine(other, i64::max);
    }

    fn combine(&mut self, other: &Resources, f: impl Fn(i64, i64) -> i64) {
        self.milli_cpu = f(self.milli_cpu, other.milli_cpu);
        self.memory = f(self.memory, other.memory);
        self.ephemeral_storage = f(self.ephemeral_storage, other.ephemeral_storage);
        for (name, amount) in &other.extended {
            match self.extended.get_mut(name) {
                Some(mine) => *mine = f(*mine, *amount),
                None => {
                    self.extended.insert(name.clone(), f(0, *amount));
                }
            }
        }
    }
}

/// Whether a resource can be requested at pod level.
pub fn of_pods(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}
