//! Gives fields back to the managers that had them. Pure.
//!
//! A write owns the fields that it changes, whatever `managedFields` it sends. Only a second write, which changes
//! nothing else, can hand the fields over. Without that second write, the next server-side apply would conflict and
//! would prune nothing.

use api::value::Read;
use serde_json::{Value, json};

use crate::object::owners;

/// Sets the `managedFields` of `live` to the entries of `stored`, so that the earlier field managers own their fields
/// again. Entries that only `live` has are kept, except for the entries of `own`, the restore's own field manager.
/// Stored entries for the status are not copied.
pub fn hand_back(stored: &Value, live: &mut Value, own: &str) {
    let mut entries = stored.list("metadata.managedFields").to_vec();
    entries.retain(|entry| entry["subresource"] != "status");
    for entry in &mut entries {
        update_owner_uids(entry, stored, live);
    }

    for entry in live.list("metadata.managedFields") {
        let is_same = |other: &Value| {
            ["manager", "operation", "subresource"].iter().all(|key| other[key] == entry[key])
        };
        if !entries.iter().any(is_same) {
            entries.push(entry.clone());
        }
    }
    entries.retain(|entry| entry["manager"] != own);

    if entries != live.list("metadata.managedFields") {
        // A list with one empty entry is how the API clears the field.
        live["metadata"]["managedFields"] = if entries.is_empty() { json!([{}]) } else { entries.into() };
    }
}

/// Rewrites the owner references in a `managedFields` entry from the UIDs in `stored` to the UIDs in `live`. The entry
/// tracks owner references by UID, and recreated owners have new UIDs.
fn update_owner_uids(entry: &mut Value, stored: &Value, live: &Value) {
    let Some(Value::Object(fields)) = entry.pointer_mut("/fieldsV1/f:metadata/f:ownerReferences") else {
        return;
    };
    let key = |owner: &Value| format!("k:{}", json!({"uid": owner["uid"]}));

    for old in owners(stored) {
        let new = owners(live).iter().find(|new| new["kind"] == old["kind"] && new["name"] == old["name"]);
        if let Some((owned, new)) = fields.remove(&key(old)).zip(new) {
            fields.insert(key(new), owned);
        }
    }
}
