//! Objects for the tests of this crate and of those that build on it.

#[cfg(test)]
mod server;
#[cfg(test)]
mod store;

use serde_json::{Value, json};
#[cfg(test)]
pub(crate) use {server::with_api, store::with_store};

use crate::object::{NAMESPACE, VOLUME, kind, name, uid};

/// Makes a test object from `fields` and a `head` of the form `APIVERSION KIND NAME`. The object is in the namespace
/// `shop`, unless it is a Namespace or a PersistentVolume. Its UID is its name.
pub fn object(head: &str, mut fields: Value) -> Value {
    let words: Vec<&str> = head.split(' ').collect();
    fields["apiVersion"] = words[0].into();
    fields["kind"] = words[1].into();
    fields["metadata"]["name"] = words[2].into();
    fields["metadata"]["uid"] = words[2].into();
    if !matches!(kind(&fields), NAMESPACE | VOLUME) {
        fields["metadata"]["namespace"] = "shop".into();
    }
    fields
}

pub fn typed<T: serde::de::DeserializeOwned>(object: Value) -> T {
    client::view(&object).expect("an object of the type")
}

pub fn owned_by(mut object: Value, owner: &Value) -> Value {
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": owner["apiVersion"], "kind": owner["kind"],
        "name": name(owner), "uid": uid(owner), "controller": true}]);
    object
}
