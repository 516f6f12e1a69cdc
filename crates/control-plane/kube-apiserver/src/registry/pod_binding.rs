//! A fast path for bindings, which change a pod's node, labels, annotations and conditions.
//!
//! The large fields are copied as text. Everything but a successful change is left to [`Write::amend`]: errors, conflicts,
//! dry runs, and pods that the cache does not have yet.

use std::sync::Arc;

use apimachinery::codec::partial::{self, Copied, Mask, decode_except, write_json, write_name};
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use bytes::Bytes;
use serde_json::{Map, Value};

use super::write::Write;
use super::{Stored, meta, unchanged};

/// Fields that a binding neither reads nor changes, and that no selector can name.
const COPIED_OF_METADATA: &[&str] = &["managedFields"];
const COPIED_OF_SPEC: &[&str] = &[
    "affinity",
    "containers",
    "initContainers",
    "securityContext",
    "tolerations",
    "topologySpreadConstraints",
    "volumes",
];

type Bind<'a> = dyn Fn(&mut Value) -> Result<bool, Status> + Send + Sync + 'a;

impl Write<'_> {
    /// As [`Write::amend`], for a change that needs none of the copied fields.
    pub(super) async fn bind_pod(&self, namespace: &str, name: &str, bind: &Bind<'_>) -> Result<(), Status> {
        let cache = self.registry.cache_of(self.entry)?;
        let key = self.entry.key(namespace, name);
        if let Some(stored) = cache.get(&key).filter(|_| !self.dry_run)
            && let Some(new) = bound(&stored, bind, |pod| self.entry.strategy.selectable_fields(pod))
            && let Stored::Done { .. } =
                self.registry.put(cache, &key, unchanged(&stored), Arc::new(new), 0).await?
        {
            return Ok(());
        }
        Box::pin(self.amend(namespace, name, bind)).await.map(drop)
    }
}

fn bound(
    stored: &Encoded,
    bind: &Bind<'_>,
    selectable_fields: impl Fn(&Value) -> Vec<(&'static str, String)>,
) -> Option<Encoded> {
    const SPEC: &str = r#","spec":"#;
    let json = std::str::from_utf8(&stored.body).ok()?;
    let [spec, status] = partial::spec_and_status(&stored.body)?;
    let before_spec = json[..spec.start].strip_suffix(SPEC)?;
    let (head, metadata) = before_spec.split_at_checked((stored.splice as usize).checked_sub(1)?)?;
    let (metadata, copied_of_metadata) = decode_except(metadata, COPIED_OF_METADATA)?;
    let (spec, copied_of_spec) = decode_except(&json[spec], COPIED_OF_SPEC)?;
    let status = partial::decode_masked(&json[status], &Mask::ALL)?;
    let mut pod = Value::Object(Map::new());
    (pod["metadata"], pod["spec"], pod["status"]) = (metadata, spec, status);

    meta::set(&mut pod, "resourceVersion", stored.resource_version.to_string());
    bind(&mut pod).ok().filter(|changed| *changed)?;
    meta::clear(&mut pod, "resourceVersion");

    let mut body = Vec::with_capacity(json.len() + 512);
    body.extend_from_slice(head.as_bytes());
    write_merged(&mut body, pod["metadata"].as_object()?, &copied_of_metadata);
    body.extend_from_slice(SPEC.as_bytes());
    write_merged(&mut body, pod["spec"].as_object()?, &copied_of_spec);
    body.extend_from_slice(br#","status":"#);
    write_json(&mut body, &pod["status"]);
    body.push(b'}');
    // In its exact size: it stays in memory for as long as the pod does.
    Some(Encoded::with_value(Bytes::copy_from_slice(&body), 0, &pod, selectable_fields(&pod)))
}

/// The inverse of [`decode_except`].
fn write_merged(out: &mut Vec<u8>, decoded: &Map<String, Value>, copied: &Copied<'_>) {
    let (mut decoded, mut copied) = (decoded.iter().peekable(), copied.iter().peekable());
    out.push(b'{');
    loop {
        let precedes =
            |(name, _): &&(&str, &str)| decoded.peek().is_none_or(|(next, _)| *name < next.as_str());
        if let Some((name, text)) = copied.next_if(precedes) {
            write_name(out, name);
            out.extend_from_slice(text.as_bytes());
        } else if let Some((name, value)) = decoded.next() {
            write_name(out, name);
            write_json(out, value);
        } else {
            break;
        }
        out.push(b',');
    }
    out.pop_if(|last| *last == b',');
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use api::core_v1::pod::fields;
    use apimachinery::object::InOrder;
    use serde_json::json;

    use super::*;

    fn encode(pod: &Value) -> Encoded {
        let body = serde_json::to_vec(&InOrder(pod.as_object().unwrap())).unwrap();
        Encoded::with_value(body.into(), 7, pod, fields(pod))
    }

    fn bind(pod: &mut Value) -> Result<bool, Status> {
        pod["spec"]["nodeName"] = "n".into();
        pod["metadata"]["labels"]["zone"] = "a".into();
        pod["status"]["conditions"] = json!([{"type": "PodScheduled"}]);
        Ok(true)
    }

    #[test]
    fn copying_fields_equals_decoding_the_pod() {
        let tricky = r#"}],"spec":{,"status":{\"#;
        let managed = json!([{"fieldsV1": {"f:spec": {"k:{\"name\":\"c\"}": {}}}}]);
        let owners = json!([{"uid": "o", "controller": true}]);
        let whole = json!({"affinity": {}, "containers": [{"args": [tricky]}], "hostNetwork": true, "priority": -1,
            "restartPolicy": "Never", "schedulerName": "s", "serviceAccountName": "a", "volumes": [{"name": "v"}]});
        for (metadata, spec) in [
            (json!({"name": "p"}), json!({})),
            (json!({"annotations": {"a": tricky}, "managedFields": managed, "name": "p"}), whole),
            (json!({"labels": {"a": "ä\n"}, "ownerReferences": owners}), json!({"containers": []})),
            (json!({"managedFields": managed}), json!({"volumes": [{"ephemeral": {"a": 1, "spec": {}}}]})),
        ] {
            let mut pod = json!({"kind": "Pod", "apiVersion": "v1", "metadata": metadata, "spec": spec,
                "status": {"phase": "Pending"}});
            let got = bound(&encode(&pod), &bind, fields).unwrap();
            bind(&mut pod).unwrap();
            let want = encode(&pod);
            assert_eq!((got.body, got.attributes, got.splice), (want.body, want.attributes, want.splice));
        }
    }

    #[test]
    fn refusals_and_unusual_pods_are_left_to_the_general_path() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {}, "status": {}});
        let at_version = |version: &'static str| {
            move |pod: &mut Value| match meta::text(pod, "resourceVersion") == version {
                true => bind(pod),
                false => Err(Status::bad_request("another version")),
            }
        };
        assert!(bound(&encode(&pod), &at_version("7"), fields).is_some());
        assert!(bound(&encode(&pod), &at_version("6"), fields).is_none());
        for pod in [
            json!({"metadata": {}, "spec": {}}),
            json!({"metadata": {"a": 1, "spec": {}}, "spec": {}, "status": {}}),
            json!({"metadata": {}, "spec": {"a": {"b": 1, "status": {}}}, "status": {}}),
        ] {
            assert!(bound(&encode(&pod), &bind, fields).is_none(), "{pod}");
        }
    }
}
