//! The built-in resources: rows of [`Rules`], in the versions that the tables of `apimachinery` name.

use std::sync::{Arc, OnceLock};

use api::features::Features;
use api::scale::Scale;
use api::strategy::{Errors, Rules};
use apimachinery::codec::projection::Projection;
use apimachinery::resources::{self, ResourceInfo, api_version};
use apimachinery::schema::Schema;
use apimachinery::status::Status;
use erased::Sort;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::entry::Subresource;
use super::served::Served;
use super::stored::BuiltInDecoder;
use super::{Entry, Fields, Findings, Resource, Table};
use crate::cache::{Cache, ResourceKind};

/// A built-in resource in one version.
pub struct BuiltIn {
    info: &'static ResourceInfo,
    pub rules: &'static Rules,
    schema: Option<&'static Schema>,
    api_version: String,
    storage_group: &'static str,
    storage_api_version: String,
    features: Features,
    /// Whether PodGroups are served.
    has_groups: bool,
    /// Made for the first table.
    projection: OnceLock<Projection>,
}

/// Turns an object of a built-in kind into the version `to`.
pub fn convert(object: &mut Value, to: &str) {
    let (group, version) = to.rsplit_once('/').unwrap_or(("", to));
    api::convert::convert(object, group, version);
    object["apiVersion"] = to.into();
}

/// Group and version of the other forms of a built-in resource. Events are served in two groups.
pub fn other_versions(group: &str, version: &str, resource: &str) -> Vec<(String, String)> {
    let Some(own) = resources::find(group, version, resource) else { return Vec::new() };
    resources::all()
        .iter()
        .filter(|r| r.resource == own.resource && (r.group, r.version) != (group, version))
        .filter(|r| r.group == own.group || r.storage_prefix() == own.storage_prefix())
        .map(|r| (r.group.to_owned(), r.version.to_owned()))
        .collect()
}

impl BuiltIn {
    fn new(
        info: &'static ResourceInfo,
        storage_group: &'static str,
        features: Features,
        has_groups: bool,
    ) -> BuiltIn {
        BuiltIn {
            info,
            rules: api::strategy(info.group, info.resource).with_features(features),
            schema: apimachinery::schema::for_kind(info.group, info.version, info.kind),
            api_version: api_version(info.group, info.version),
            storage_group,
            storage_api_version: api_version(storage_group, info.storage_version()),
            features,
            has_groups,
            projection: OnceLock::new(),
        }
    }

    fn drop_what_is_off(&self, new: &mut Value, old: Option<&Value>) {
        match self.has_groups {
            false => self.rules.drop_scheduling_group(new, old),
            true => self.rules.drop_group_features(new, old, self.features),
        }
    }
}

impl Resource for BuiltIn {
    fn schema(&self) -> Option<&Schema> {
        self.schema
    }

    fn is_unstructured(&self) -> bool {
        false
    }

    fn protobuf_schema(&self) -> Option<&'static Schema> {
        self.schema
    }

    fn read_stored(&self, _object: &mut Value) -> Result<(), Status> {
        Ok(())
    }

    fn to_stored(&self, _object: &mut Value) -> Result<(), Status> {
        Ok(())
    }

    fn read_request(&self, object: &mut Value) {
        if !self.works_in_request_version() {
            convert(object, &self.storage_api_version);
        }
    }

    fn to_request(&self, object: &mut Value) {
        if !self.works_in_request_version() {
            convert(object, &self.api_version);
        }
    }

    fn works_in_request_version(&self) -> bool {
        self.api_version == self.storage_api_version
    }

    fn convert(&self, object: &mut Value, to: &str) -> Result<(), Status> {
        convert(object, to);
        Ok(())
    }

    fn other_versions(&self) -> Vec<(String, String)> {
        other_versions(self.info.group, self.info.version, self.info.resource)
    }

    fn converted_schema(&self, api_version: &str) -> Option<&Schema> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        apimachinery::schema::for_kind(group, version, self.info.kind)
    }

    fn defaults(&self, object: &mut Value) {
        self.rules.defaults(object);
    }

    fn prepare_for_create(&self, object: &mut Value) {
        self.drop_what_is_off(object, None);
        self.rules.prepare_for_create(object);
    }

    fn prepare_for_update(&self, subresource: &str, new: &mut Value, old: &Value, now: &dyn Fn() -> String) {
        self.drop_what_is_off(new, Some(old));
        if !subresource.is_empty() {
            self.rules.drop_alpha_fields(subresource, new, old);
        }
        self.rules.prepare_for_subresource_update(subresource, new, old);
        self.rules.stamp(new, old, now);
    }

    fn drop_unserved(&self, new: &mut Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings = self.rules.drop_unserved_sources(new, old, self.features);
        warnings.extend(self.rules.drop_alpha_fields("", new, old.unwrap_or(&Value::Null)));
        warnings
    }

    fn validate(&self, object: &Value) -> Errors {
        let of_features = (self.rules.validate_features)(object, None, self.features);
        let errors = [of_features, self.rules.validate(object)].concat();
        api::convert::errors_in(errors, self.info.kind, &self.api_version)
    }

    fn validate_update(&self, subresource: &str, new: &Value, old: &Value) -> Findings {
        let mut errors = self.rules.validate_subresource_update(subresource, new, old);
        if subresource.is_empty() {
            errors.splice(..0, (self.rules.validate_features)(new, Some(old), self.features));
        }
        let errors = api::convert::errors_in(errors, self.info.kind, &self.api_version);
        Findings { errors, warnings: Vec::new() }
    }

    fn warnings(&self, subresource: &str, object: &Value, old: Option<&Value>) -> Vec<String> {
        match subresource {
            "status" => api::warnings::of_status(object),
            _ => self.rules.warnings(object, old),
        }
    }

    fn reset_fields(&self, status: bool) -> Fields {
        self.rules.reset_fields(status)
    }

    fn scale(&self) -> Option<Scale> {
        self.rules.scale().copied()
    }

    fn deprecation_warning(&self) -> &str {
        self.rules.deprecated
    }

    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)> {
        self.rules.selectable_fields(object)
    }

    fn field_label(&self, label: &str) -> Result<String, Status> {
        self.rules
            .field_label(&self.api_version, label)
            .map(str::to_owned)
            .map_err(|why| Status::bad_request(why.to_string()))
    }

    fn columns(&self) -> Vec<Value> {
        let (group, resource) = (self.storage_group, self.info.resource);
        let column = |c: &api::table::Column| {
            let description = api::table::description(group, resource, c);
            json!({"name": c.name, "type": c.kind, "format": c.format, "description": description,
                "priority": c.priority})
        };
        api::table::columns(group, resource).iter().map(column).collect()
    }

    fn projection(&self) -> &Projection {
        self.projection.get_or_init(|| api::table::projection(self.storage_group, self.info.resource))
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        api::table::row(self.storage_group, self.info.resource, object, now)
    }

    fn row_conditions(&self, object: &Value) -> Option<Value> {
        api::table::row_conditions(self.storage_group, self.info.resource, object)
    }
}

/// The built-in resources that are served.
pub fn table(cache: &Cache, served: Served<'_>, group_features: Features) -> Table {
    let mut table = Table::default();
    table.emulated = served.emulated;

    let has_groups = served.has_any_version("podgroups");
    for info in resources::all().iter().filter(|info| served.contains(info)) {
        table.insert(Arc::new(from_info(info, cache, group_features, has_groups)));
    }
    table
}

fn from_info(info: &'static ResourceInfo, cache: &Cache, features: Features, has_groups: bool) -> Entry {
    let own = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
    // Events have one place in the store, whichever group they are requested in; their own group is stricter.
    let storage_group = if info.resource == "events" { "" } else { info.group };
    let strategy = Arc::new(BuiltIn::new(info, storage_group, features, has_groups));
    let rules = strategy.rules;
    let stored = info.is_stored().then(|| {
        cache.add(ResourceKind {
            prefix: format!("{}/", info.storage_prefix()),
            fields: Arc::new(|object| rules.selectable_fields(object)),
            decoder: Some(Arc::new(BuiltInDecoder::new(info, storage_group).with_features(features))),
        })
    });
    let mut subresources: Vec<Subresource> = info
        .subresources
        .iter()
        .map(|s| Subresource {
            name: s.name.to_owned(),
            kind: s.kind.to_owned(),
            group_version: s.group.or(s.version).map(|_| {
                (s.group.unwrap_or(info.group).to_owned(), s.version.unwrap_or(info.version).to_owned())
            }),
            verbs: own(s.verbs),
        })
        .collect();
    subresources.order_by(|a, b| a.name.cmp(&b.name));
    Entry {
        group: info.group.to_owned(),
        version: info.version.to_owned(),
        resource: info.resource.to_owned(),
        kind: info.kind.to_owned(),
        list_kind: format!("{}List", info.kind),
        singular: info.singular.to_owned(),
        short_names: own(info.short_names),
        categories: own(info.categories),
        verbs: own(info.verbs),
        namespaced: info.namespaced,
        subresources,
        rules,
        strategy,
        cache: stored,
        origin: None,
        storage_version: info.storage_version().to_owned(),
        storage_group: storage_group.to_owned(),
    }
}
