//! Several users write to the same custom objects while their CRD gains fields and changes its storage version.
//!
//! Each write sets a field, and adds an annotation of its own that names the field. Nobody removes either, so every
//! state of a ledger shows whether something was lost.

use futures::future::join_all;
use http::Method;
use rand::{random_bool, random_range};
use serde_json::{Map, Value, json};
use tokio::time::sleep;

use super::find;
use super::manifests::{NAMESPACE, path};
use crate::chance::{one_of, within_millis};
use crate::network::Link;
use crate::object::text;
use crate::trace;

const KIND: &str = "CustomResourceDefinition";
const NAME: &str = "ledgers.example.com";

#[derive(Default)]
pub struct Ledgers {
    newest_field: u32,
}

impl Ledgers {
    pub async fn act(&mut self, admin: &Link) {
        if find(admin, KIND, NAME).is_none() {
            let names = json!({"plural": "ledgers", "kind": "Ledger"});
            let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": self.versions()});
            admin.post(&path(KIND, ""), json!({"metadata": {"name": NAME}, "spec": spec})).await;
        } else if random_bool(0.1) {
            admin.unreliable().delete(&path(KIND, NAME), json!({})).await;
        } else if random_bool(0.5) {
            self.newest_field += 1;
            admin.merge(&path(KIND, NAME), json!({"spec": {"versions": self.versions()}})).await;
        }

        let link = admin.unreliable();
        join_all((0..4).map(|_| self.write(&link))).await;
    }

    fn versions(&self) -> Value {
        let fields: Map<_, _> =
            (0..=self.newest_field).map(|n| (format!("f{n}"), json!({"type": "boolean"}))).collect();
        let schema =
            json!({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}});
        let stored = one_of(["v1", "v2"]);

        let version = |name| json!({"name": name, "served": true, "storage": name == stored, "schema": {"openAPIV3Schema": schema}});
        json!([version("v1"), version("v2")])
    }

    async fn write(&self, link: &Link) {
        sleep(within_millis([0, 5, 300])).await;
        let name = one_of(["cash", "cash", "stock"]);
        let version = one_of(["example.com/v1", "example.com/v2"]);
        let path = format!("/apis/{version}/namespaces/{NAMESPACE}/ledgers/{name}");
        if random_bool(0.05) {
            link.delete(&path, json!({})).await;
            return;
        }

        let entry = format!("entry-{}", rand::random::<u32>());
        let field = format!("f{}", one_of([self.newest_field, random_range(0..=self.newest_field)]));
        let metadata = json!({"name": name, "annotations": {&entry: field}});
        let patch =
            json!({"apiVersion": version, "kind": "Ledger", "metadata": metadata, "spec": {&field: true}});
        let content_type = one_of(["application/merge-patch+json", "application/apply-patch+yaml"]);
        // A server that does not know the field yet must refuse it.
        let path = format!("{path}?fieldValidation=Strict&fieldManager={entry}");

        let before = find(link, "Ledger", name);
        let Some((code, answer)) = link.request(Method::PATCH, &path, content_type, patch).await else {
            return;
        };
        let Some(after) = find(link, "Ledger", name) else { return };

        if code == 409 && before.is_some_and(|before| before.uid() == after.uid()) {
            trace::fail(format_args!(
                "a patch of {after} without a precondition failed: {}",
                answer["message"]
            ));
        }
        let is_acknowledged = code < 300 && text(&answer["metadata"]["uid"]) == after.uid();
        if is_acknowledged && !after.metadata.annotations.contains_key(&entry) {
            trace::fail(format_args!("{after} lacks the acknowledged {entry}"));
        }
    }
}
