//! Runs every strategy on objects that are generated from the tables, and in which each part names its type. A call
//! of an accessor is wrong if its path exists in none of the types that it is used on.

use std::collections::HashMap;

use apimachinery::resources::{self, ResourceInfo};
use apimachinery::schema::{self, Kind, Schema};
use apimachinery::user::UserInfo;
use serde_json::{Map, Value, json};

use crate::features::Features;
use crate::strategy::Rules;
use crate::value::Read;
use crate::value::testing::{TYPE, USES};

const NOW: &str = "2026-01-01T00:00:00Z";

/// How many uses were recorded, and the wrong ones.
fn take_uses() -> (usize, Vec<String>) {
    let uses = USES.take();
    let exceptions = concat!(env!("CARGO_MANIFEST_DIR"), "/src/path_tests/exceptions.txt");
    let exceptions = std::fs::read_to_string(exceptions).unwrap();
    let is_meant = |file: &str, path: &str| {
        let mut lines = exceptions.lines().filter_map(|line| line.split_once(": "));
        lines.any(|(name, paths)| file.ends_with(name) && paths.split(' ').any(|meant| meant == path))
    };
    let wrong = uses.iter().filter_map(|((file, line, path), lacking)| {
        lacking.filter(|_| !is_meant(file, path)).map(|name| format!("{file}:{line}: {name} has no {path}"))
    });
    (uses.len(), wrong.collect())
}

struct Generator {
    random: u64,
    /// The share of fields that are set.
    percent: u64,
    /// The values of enums, by type and field.
    enums: HashMap<String, Vec<&'static str>>,
    /// The types around the value that is being made.
    around: Vec<&'static str>,
    /// The values of other strings.
    words: Vec<&'static str>,
}

impl Generator {
    fn new() -> Generator {
        let rows = include_str!("../../../apimachinery/tables/openapi.tsv").lines();
        let enums = rows.filter_map(|row| {
            let mut columns = row.split('\t');
            Some((format!("{}.{}", columns.next()?, columns.next()?), columns.next()?.split(',').collect()))
        });
        let words = vec!["a", "a", "b", "True"];
        Generator { random: 1, percent: 100, enums: enums.collect(), around: Vec::new(), words }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % bound
    }

    fn value(&mut self, schema: &Schema, texts: &[&str]) -> Value {
        match &schema.kind {
            Kind::Object(_) => self.object(schema),
            Kind::Map(values) => json!({"cpu": self.value(values, texts)}),
            Kind::List(items, _) => (0..=self.below(4) / 3).map(|_| self.value(items, texts)).collect(),
            Kind::String => texts[self.below(texts.len() as u64) as usize].into(),
            Kind::Bool => (self.below(2) == 0).into(),
            Kind::Int32 | Kind::Int64 | Kind::Double | Kind::IntOrString => self.below(3).into(),
            Kind::Bytes => "YQ==".into(),
            Kind::Quantity => self.below(3).to_string().into(),
            Kind::Time | Kind::MicroTime => NOW.into(),
            Kind::Duration => "1s".into(),
            _ => json!({}),
        }
    }

    fn object(&mut self, schema: &Schema) -> Value {
        let mut members = Map::from_iter([(TYPE.to_owned(), Value::from(schema.name))]);
        // Schemas of custom resources contain schemas.
        if self.around.iter().filter(|name| **name == schema.name).count() < 2 {
            self.around.push(schema.name);
            for field in schema.fields() {
                if self.around.len() == 1 || self.below(100) < self.percent {
                    let known = self.enums.get(&format!("{}.{}", schema.name, field.name));
                    let texts = known.unwrap_or(&self.words).clone();
                    members.insert(field.name.to_string(), self.value(&field.schema, &texts));
                }
            }
            self.around.pop();
        }
        Value::Object(members)
    }
}

/// Calls all that the API server may call for a resource.
fn exercise(rules: &Rules, subresources: &[&str], new: &Value, old: &Value) {
    let changed = |change: &dyn Fn(&mut Value)| change(&mut new.clone());
    changed(&|new| {
        rules.defaults(new);
        rules.record_requester(new, &UserInfo::default());
        rules.prepare_for_create(new);
    });
    changed(&|new| {
        rules.stamp(new, old, &|| NOW.to_owned());
        rules.decorate(new);
        rules.drop_scheduling_group(new, None);
    });
    for subresource in subresources {
        changed(&|new| rules.prepare_for_subresource_update(subresource, new, old));
        rules.validate_subresource_update(subresource, new, old);
    }
    rules.validate(new);
    for old in [None, Some(old)] {
        (rules.validate_features)(new, old, Features::default());
        rules.warnings(new, old);
    }
    rules.selectable_fields(new);
    rules.graceful_deletion(new, None);
    (rules.begin_deletion)(new, &[], NOW);
    if let Some(held) = rules.held {
        held(new);
    }
    if let Some(scale) = rules.scale() {
        changed(&|new| scale.apply(&scale.of(old), new));
    }
    crate::table::row(rules.group, rules.resource, new, NOW.parse().unwrap());
}

/// The resource in the version in which it is stored.
fn stored(rules: &Rules) -> &'static ResourceInfo {
    // The events of both groups are stored in the core group.
    let group = if rules.resource == "events" { "" } else { rules.group };
    let served = resources::find_any_version(group, rules.resource)
        .and_then(|any| resources::find(group, any.storage_version(), rules.resource));
    served.unwrap_or_else(|| panic!("{} is not in the tables", rules.resource))
}

#[test]
fn every_row_is_the_same_from_its_projection_as_from_the_whole_object() {
    let words = "True True Ready Always Initialized PodScheduled SchedulingGated Completed Complete Established InternalIP";
    let mut generator = Generator { words: words.split(' ').collect(), ..Generator::new() };
    let now = "2026-01-02T00:00:00Z".parse().unwrap();

    for served in crate::groups::ALL.iter().copied().flatten().map(|rules| stored(rules)) {
        let schema = schema::for_kind(served.group, served.version, served.kind).unwrap();
        let projection = crate::table::projection(served.group, served.resource);
        let row = |object: &Value| crate::table::row(served.group, served.resource, object, now);

        for percent in (0..if served.resource == "pods" { 200 } else { 20 }).map(|turn| 100 - turn % 10 * 5) {
            generator.percent = percent;
            let object = generator.object(schema);
            let projected = serde_json::from_slice(&projection.apply(object.to_string().as_bytes())).unwrap();
            assert_eq!(row(&projected), row(&object), "{}", served.resource);
        }
    }
}

#[test]
fn strategies_use_only_fields_of_their_types() {
    let mut generator = Generator::new();
    for rules in crate::groups::ALL.iter().copied().flatten() {
        let served = stored(rules);
        let schema = schema::for_kind(served.group, served.version, served.kind).unwrap();
        let mut subresources = vec![""];
        let whole = served.subresources.iter().filter(|subresource| subresource.kind == served.kind);
        subresources.extend(whole.map(|subresource| subresource.name));
        for percent in [100, 100, 90, 90, 80, 80, 70, 70, 60, 50, 40, 30] {
            generator.percent = percent;
            let (new, old) = (generator.object(schema), generator.object(schema));
            exercise(rules, &subresources, &new, &old);
        }
    }
    let (uses, wrong) = take_uses();
    println!("{uses} uses of paths were checked");
    assert!(uses > 1000, "only {uses} uses of paths were seen");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_field_of_another_type_is_found() {
    let pod = Generator::new().object(schema::for_kind("", "v1", "Pod").unwrap());
    let container = &pod.list("spec.containers")[0];
    for name in ["image", "hostNetwork"] {
        container.has(name);
    }
    let (uses, wrong) = take_uses();
    assert_eq!((uses, wrong.len()), (3, 1), "{wrong:?}");
    assert!(wrong[0].ends_with("io.k8s.api.core.v1.Container has no hostNetwork"), "{wrong:?}");
}
