//! Device selectors of DRA classes and claims: CEL expressions over one `device`.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use apimachinery::quantity::Quantity;

use crate::types::{Decl, DeclKind, Object, ObjectField, Type};
use crate::value::Semver;
use crate::value::{Map, Value};
use crate::{Environment, Program, Variables};

/// The most that a selector may cost for one device.
const COST_MAX: u64 = 1_000_000;
const VARIABLE: &str = "device";

/// A device as selectors see it. Names without a domain are in the driver's own.
#[derive(Clone, Debug, Default)]
pub struct Device<'a> {
    pub driver: &'a str,
    pub allow_multiple_allocations: bool,
    pub attributes: Vec<(&'a str, Attribute<'a>)>,
    pub capacity: Vec<(&'a str, Quantity)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attribute<'a> {
    Int(i64),
    Bool(bool),
    Text(&'a str),
    Version(&'a str),
}

/// A checked selector.
#[derive(Debug)]
pub struct Selector(Program);

static ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    /// The maximum length of an attribute value, and number of attributes per device.
    const MOST: u64 = 64;
    let decl = |kind, max_elements| Arc::new(Decl { kind, nullable: false, max_elements, min_size: 0 });
    let map = |element| decl(DeclKind::Map(decl(DeclKind::Map(element), MOST)), MOST);
    let quantity = DeclKind::Other(Type::Opaque(crate::declarations::QUANTITY));
    let fields = [
        ("driver", decl(DeclKind::String, MOST)),
        ("allowMultipleAllocations", decl(DeclKind::Bool, 0)),
        ("attributes", map(decl(DeclKind::Dyn, MOST))),
        ("capacity", map(decl(quantity, 0))),
    ];
    let fields = fields.map(|(name, decl)| (name.to_owned(), ObjectField { name: name.to_owned(), decl }));
    let device = Object { name: "kubernetes.DRADevice".into(), fields: fields.into() };
    Environment::default().bindings().variable(VARIABLE, Type::Object(Arc::new(device)))
});

/// Why an expression is no selector, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidSelector {
    #[error("compilation failed: {0}")]
    Compile(#[from] crate::CompileError),
    #[error("must evaluate to bool or the unknown type, not {found}")]
    NotBool { found: String },
}

/// Why a selector has no answer for a device, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MatchError {
    #[error("attribute {attribute}: parse semantic version: {source}")]
    Version { attribute: String, source: crate::SemverError },
    #[error(transparent)]
    Evaluation(#[from] crate::Error),
    #[error("CEL result of type {found} could not be converted to bool")]
    NotBool { found: String },
}

impl Selector {
    /// Compiles a selector that is already stored.
    pub fn compile(source: &str) -> Result<Selector, InvalidSelector> {
        Selector::compile_in(source, &ENVIRONMENT)
    }

    /// Checks a selector that a write adds.
    pub fn check_new(source: &str) -> Result<(), InvalidSelector> {
        Selector::compile_in(source, &ENVIRONMENT.clone().for_new_expression()).map(drop)
    }

    fn compile_in(source: &str, environment: &Environment) -> Result<Selector, InvalidSelector> {
        let program = Program::compile(source, environment)?;
        match program.output() {
            Type::Bool | Type::Dyn => Ok(Selector(program)),
            other => Err(InvalidSelector::NotBool { found: other.to_string() }),
        }
    }

    pub fn matches(&self, device: &Device<'_>) -> Result<bool, MatchError> {
        let mut attributes = Vec::with_capacity(device.attributes.len());
        for (name, attribute) in &device.attributes {
            let value = match attribute {
                Attribute::Int(number) => Value::Int(*number),
                Attribute::Bool(flag) => Value::Bool(*flag),
                Attribute::Text(text) => Value::from(*text),
                Attribute::Version(text) => {
                    let version = Semver::parse(text);
                    let version = version
                        .map_err(|source| MatchError::Version { attribute: name.to_string(), source })?;
                    Value::Semver(Arc::new(version))
                }
            };
            attributes.push((*name, value));
        }
        let capacity = device.capacity.iter().map(|(name, amount)| (*name, Value::Quantity(*amount)));
        let device = Value::map(vec![
            (Value::from("driver"), Value::from(device.driver)),
            (Value::from("allowMultipleAllocations"), Value::Bool(device.allow_multiple_allocations)),
            (Value::from("attributes"), by_domain(device.driver, attributes)),
            (Value::from("capacity"), by_domain(device.driver, capacity)),
        ]);
        let mut variables = Variables::default();
        variables.set(VARIABLE, device);
        match self.0.evaluate(&variables, COST_MAX).value? {
            Value::Bool(answer) => Ok(answer),
            other => Err(MatchError::NotBool { found: other.ty().to_string() }),
        }
    }
}

fn by_domain<'a>(driver: &'a str, members: impl IntoIterator<Item = (&'a str, Value<'a>)>) -> Value<'a> {
    let mut domains: BTreeMap<&str, Vec<(Value<'a>, Value<'a>)>> = BTreeMap::new();
    for (name, value) in members {
        let (domain, id) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().push((Value::from(id), value));
    }
    let domains = domains.into_iter().map(|(domain, members)| (Value::from(domain), Value::map(members)));
    Value::Map(Map::Nested(Arc::new(domains.collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_choose_devices() {
        let device = Device {
            driver: "gpu.example.com",
            allow_multiple_allocations: false,
            attributes: vec![
                ("model", Attribute::Text("a100")),
                ("cores", Attribute::Int(8)),
                ("other.com/fast", Attribute::Bool(true)),
                ("driverVersion", Attribute::Version("1.2.3")),
            ],
            capacity: vec![("memory", Quantity::parse("40Gi").unwrap())],
        };
        for (source, want) in [
            ("device.driver == 'gpu.example.com'", Ok(true)),
            ("device.attributes['gpu.example.com'].model == 'a100'", Ok(true)),
            ("device.attributes['gpu.example.com'].cores > 8", Ok(false)),
            ("device.attributes['other.com'].fast", Ok(true)),
            ("!device.allowMultipleAllocations", Ok(true)),
            ("device.attributes['gpu.example.com'].driverVersion.isGreaterThan(semver('1.2.0'))", Ok(true)),
            ("device.capacity['gpu.example.com'].memory.compareTo(quantity('10Gi')) >= 0", Ok(true)),
            ("has(device.attributes['nobody.com'].model)", Ok(false)),
            ("'model' in device.attributes['nobody.com']", Ok(false)),
            (
                "cel.bind(own, device.attributes['gpu.example.com'], own.model == 'a100' && own.cores == 8)",
                Ok(true),
            ),
            ("device.attributes['nobody.com'].model == 'x'", Err("no such key: model")),
            ("device.driver", Err("must evaluate to bool or the unknown type, not string")),
        ] {
            let seen = Selector::compile(source)
                .map_err(|e| e.to_string())
                .and_then(|s| s.matches(&device).map_err(|e| e.to_string()));
            assert_eq!(seen.as_ref().map(|b| *b).map_err(String::as_str), want, "{source}");
        }
        assert!(
            Selector::compile("device.nothing == 1")
                .unwrap_err()
                .to_string()
                .starts_with("compilation failed: ")
        );
    }
}
