//! The table of served resources, built in or custom, and how the objects of each are created, read and updated.

pub mod builtin;
pub mod custom;
pub mod entry;
pub mod meta;
pub mod origin;
pub mod served;
mod stored;
pub mod table;

use api::scale::Scale;
use api::strategy::Errors;
use apimachinery::codec::projection::Projection;
use apimachinery::object::Encoded;
use apimachinery::schema::Schema;
use apimachinery::selector::FieldSelector;
use apimachinery::status::Status;
use jiff::Timestamp;
use serde_json::Value;

pub use entry::{Entry, Subresource};
pub use stored::BuiltInDecoder;
pub use table::Table;

/// Paths of fields, from the root.
pub type Fields = &'static [&'static [&'static str]];

/// The validation result of an update: errors, and warnings for ratcheted errors.
#[derive(Default)]
pub struct Findings {
    pub errors: Errors,
    pub warnings: Vec<String>,
}

/// The strategy of a resource in one version: behaviour beyond its [`Entry`] and [`api::strategy::Rules`].
///
/// An object has three forms: that in the store, that in the version of the request, and the one that writes work on,
/// its *working form*. It is the stored form for built-in kinds, whose rules are written for one version, and the
/// request's for custom resources, whose schema is that version's.
pub trait Resource: Send + Sync + 'static {
    // Types

    /// The schema of this version.
    fn schema(&self) -> Option<&Schema>;
    /// Whether upstream treats the objects as unstructured: their fields are stored sorted by name, the items of a list
    /// repeat kind and version, and there are no strategic merge patches.
    fn is_unstructured(&self) -> bool;
    /// The schema of this version's protobuf messages, where there are any.
    fn protobuf_schema(&self) -> Option<&'static Schema> {
        None
    }

    // Versions

    fn read_stored(&self, object: &mut Value) -> Result<(), Status>;
    fn to_stored(&self, object: &mut Value) -> Result<(), Status>;
    fn read_request(&self, object: &mut Value);
    fn to_request(&self, object: &mut Value);
    /// Whether the working form is in the version of the request.
    fn works_in_request_version(&self) -> bool;
    /// Whether reading an object in the storage version would neither convert, prune nor default it.
    fn is_current(&self, _object: &Encoded) -> bool {
        true
    }
    /// Whether writing `read`, the unchanged working form of `stored`, would change the store: reading may have added
    /// defaults, pruned fields or converted from an earlier storage version.
    fn differs_from_stored(&self, _read: &Value, _stored: &Encoded) -> Result<bool, Status> {
        Ok(false)
    }
    /// Turns an object into the version `to`, such as `example.com/v1`.
    fn convert(&self, object: &mut Value, to: &str) -> Result<(), Status>;
    /// Group and version of the other served forms.
    fn other_versions(&self) -> Vec<(String, String)>;
    /// The schema of another version in which a manager owns fields, if objects must conform to it for field ownership
    /// to be computed.
    fn owner_schema(&self, _api_version: &str) -> Option<&Schema> {
        None
    }

    /// The schema of another version, if a conversion to it may move or rename fields.
    fn converted_schema(&self, api_version: &str) -> Option<&Schema>;

    /// The schema that a CRD gives this version.
    fn custom_schema(&self, _api_version: &str) -> Option<&Schema> {
        None
    }

    // Writes, in the working form

    /// Applies defaults. Idempotent.
    fn defaults(&self, object: &mut Value);
    /// Prunes unknown fields, such as those that webhooks added.
    fn prune(&self, _object: &mut Value) {}
    /// Why no object can be created now, if so.
    fn refuses_new(&self) -> Option<&'static str> {
        None
    }
    fn prepare_for_create(&self, object: &mut Value);
    /// Restores the fields that an update of the main resource or `subresource` cannot change, and updates the generation.
    fn prepare_for_update(&self, subresource: &str, new: &mut Value, old: &Value, now: &dyn Fn() -> String);
    /// Drops what needs an API that is not served, and returns warnings for the client. `old` is absent on create.
    fn drop_unserved(&self, _new: &mut Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }
    fn validate(&self, object: &Value) -> Errors;
    fn validate_update(&self, subresource: &str, new: &Value, old: &Value) -> Findings;
    /// Warnings for the client, sent as Warning headers. `old` is absent on create.
    fn warnings(&self, subresource: &str, object: &Value, old: Option<&Value>) -> Vec<String>;
    /// The fields that a write through the main resource (or `status`) resets. Appliers do not own them.
    fn reset_fields(&self, status: bool) -> Fields;
    fn scale(&self) -> Option<Scale>;

    // Reads

    /// The warning sent with every response in a deprecated version; otherwise empty.
    fn deprecation_warning(&self) -> &str;
    /// The values that field selectors can select by, beyond name and namespace.
    fn selectable_fields(&self, object: &Value) -> Vec<(&'static str, String)>;
    /// The stored name of a field label, or why it cannot be selected by.
    fn field_label(&self, label: &str) -> Result<String, Status>;
    /// Whether an unstructured object matches, as a client of this version would read it.
    fn selects_converted(&self, _selector: &FieldSelector, _object: &Encoded) -> Result<bool, Status> {
        Ok(true)
    }
    /// The column definitions of its table.
    fn columns(&self) -> Vec<Value>;
    /// The members of an object in its working form that its row is made from.
    fn projection(&self) -> &Projection;
    /// The cells of an object in its working form.
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value>;
    /// The conditions of an object's row, such as that a pod has completed.
    fn row_conditions(&self, _object: &Value) -> Option<Value> {
        None
    }

    // Discovery

    /// The resource's description for OpenAPI documents, unless it is built into them.
    fn open_api(&self, _entry: &Entry) -> Option<apimachinery::openapi::CustomResource> {
        None
    }
    /// The `openAPIV3Schema` of this version, where it was declared by one.
    fn open_api_schema(&self) -> Option<Value> {
        None
    }
    /// Changes whenever the resource's published description changes.
    fn fingerprint(&self) -> &str {
        ""
    }
}
