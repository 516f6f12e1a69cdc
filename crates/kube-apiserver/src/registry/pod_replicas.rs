//! A fast path for creating a pod whose request equals a recent one, except for the name.
//!
//! Decoding, defaults (those of admission too), managed fields and validation would give the same results, so the earlier pod's JSON
//! is copied, with a new name, UID and name of the token volume. Every admission plugin that can reject a replica runs for it, on the
//! earlier pod under the new name. Dry runs, requests with warnings, and clusters with webhooks or policies take the general path.

use std::ops::Range;
use std::sync::Arc;

use api::value::Read;
use apimachinery::names;
use apimachinery::object::{Attributes, Encoded};
use apimachinery::status::Status;
use apimachinery::validation::is_dns1123_label;
use memchr::memmem;
use serde_json::Value;

use super::burst_cache::ENTRY_BYTES_MAX;
use super::write::{Phase, Write, Written};
use super::{Registry, meta};
use crate::admission::TOKEN_VOLUME_PREFIX;
use crate::encode::decoding::Strictness;
use crate::http::negotiation::Encoding;
use crate::interfaces::Operation;

/// A request to create an object, not yet decoded.
pub(super) struct CreateRequest<'a> {
    pub namespace: &'a str,
    pub body: &'a [u8],
    pub encoding: Encoding,
    pub strictness: Strictness,
}

pub(super) enum Replica {
    Created(Result<Written, Status>),
    /// No template matches. The general path can make one.
    Miss(Miss),
    Ineligible,
}

/// The state before a request takes the general path.
pub(super) struct Miss {
    now: String,
    defaults_revision: u64,
}

/// What a pod depends on, besides the time.
pub(super) struct TemplateKey {
    miss: Miss,
    namespace: String,
    manager: String,
    format: (Encoding, Strictness),
    body: Vec<u8>,
    /// Where `body` has the pod's name; `None` if that is generated.
    name: Option<Range<usize>>,
}

/// An admitted, valid pod.
pub(super) struct Template {
    key: TemplateKey,
    pod: Value,
    encoded: Encoded,
    /// Offsets in the encoded pod.
    name: usize,
    uid: usize,
    token_volume: Vec<usize>,
}

impl Write<'_> {
    pub(super) async fn create_replica(&mut self, request: &CreateRequest<'_>) -> Replica {
        let is_pod = self.entry.group.is_empty() && self.entry.resource == "pods";
        if !is_pod || self.dry_run || request.body.len() > ENTRY_BYTES_MAX {
            return Replica::Ineligible;
        }
        let revision = self.policy.as_ref().and_then(|policy| policy.admission.pod_defaults_revision());
        let Some(defaults_revision) = revision else { return Replica::Ineligible };
        let (now, templates) = (self.registry.clock.now_rfc3339(), &self.registry.pod_templates);
        let mut name = "";
        let template = templates.take(&now, |Template { key, .. }| {
            key.miss.defaults_revision == defaults_revision
                && (&*key.namespace, &key.manager) == (request.namespace, &self.manager)
                && key.format == (request.encoding, request.strictness)
                && key.name_in(request.body).map(|found| name = found).is_some()
        });
        let Some(mut template) = template else { return Replica::Miss(Miss { now, defaults_revision }) };

        let admitted = self.admit_replica(request.namespace, name, &mut template.pod).await;
        let encoded = admitted.map(|generated| template.replica(generated.as_deref().unwrap_or(name)));
        let base = name.is_empty().then(|| meta::text(&template.pod, "generateName").to_owned());
        templates.put(&now, template);
        Replica::Created(match encoded {
            Ok(encoded) => self.insert(request.namespace, encoded, None, base.as_deref()).await,
            Err(status) => Err(status),
        })
    }

    /// If `name` is empty, generates one between the two phases, as the general path does, and returns it.
    async fn admit_replica(
        &mut self,
        namespace: &str,
        name: &str,
        pod: &mut Value,
    ) -> Result<Option<String>, Status> {
        meta::set(pod, "name", name);
        self.admit(Operation::Create, namespace, name, pod, None, Phase::MutatingReplica).await?;
        let generated = name.is_empty().then(|| names::generate(meta::text(pod, "generateName")));
        if let Some(name) = &generated {
            meta::set(pod, "name", name.as_str());
        }
        let name = generated.as_deref().unwrap_or(name);
        self.admit(Operation::Create, namespace, name, pod, None, Phase::Validating).await?;
        Ok(generated)
    }
}

impl TemplateKey {
    /// `pod` is the decoded request. Returns `None` if it cannot be a template.
    pub(super) fn new(miss: Miss, request: &CreateRequest<'_>, manager: &str, pod: &Value) -> Option<Self> {
        // Validation derives the claim of an ephemeral volume from the pod's name, and only admission's token volume may be renamed.
        let is_special = |volume: &Value| volume.has("ephemeral") || is_token_volume(volume);
        if pod.list("spec.volumes").iter().any(is_special) {
            return None;
        }
        let name = match meta::text(pod, "name") {
            "" => None,
            name if request.encoding == Encoding::Json => Some(find_only_string(request.body, name)?),
            _ => return None,
        };
        Some(TemplateKey {
            miss,
            namespace: request.namespace.to_owned(),
            manager: manager.to_owned(),
            format: (request.encoding, request.strictness),
            body: request.body.to_vec(),
            name,
        })
    }

    /// The name in `body` if nothing else differs; empty if it is to be generated. Other names than DNS labels cause warnings or errors.
    fn name_in<'a>(&self, body: &'a [u8]) -> Option<&'a str> {
        let Some(range) = &self.name else { return (body == self.body).then_some("") };
        let name = body.strip_prefix(&self.body[..range.start])?.strip_suffix(&self.body[range.end..])?;
        std::str::from_utf8(name).ok().filter(|name| is_dns1123_label(name))
    }

    /// Caches the pod that the general path has made of the request.
    pub(super) fn cache(self, registry: &Registry, pod: Value, encoded: &Encoded) {
        let offset = |field| encoded.metadata_offset(field).map(|quote| quote + 1);
        let (Some(name), Some(uid)) = (offset("name"), offset("uid")) else { return };
        let token_volume: Vec<usize> = memmem::find_iter(&encoded.body, TOKEN_VOLUME_PREFIX).collect();
        // A user's text that looks like the volume's name must not be overwritten.
        let volume = pod.list("spec.volumes").iter().find(|volume| is_token_volume(volume));
        let is_volume_name = |&offset: &usize| {
            offset > uid
                && volume.is_some_and(|v| encoded.body[offset..].starts_with(v.text("name").as_bytes()))
        };
        if encoded.body.len() > ENTRY_BYTES_MAX || !token_volume.iter().all(is_volume_name) {
            return;
        }
        let now = self.miss.now.clone();
        let template = Template { key: self, pod, encoded: encoded.clone(), name, uid, token_volume };
        registry.pod_templates.put(&now, Box::new(template));
    }
}

impl Template {
    fn replica(&self, name: &str) -> Encoded {
        let (json, attributes) = (&self.encoded.body, &*self.encoded.attributes);
        let name_end = self.name + attributes.name.len();
        let mut body = [&json[..self.name], name.as_bytes(), &json[name_end..]].concat();
        // The UID and the spec follow the name, so their distance from the end is unchanged.
        let mut overwrite = |offset: usize, text: &str| {
            let start = body.len() - (json.len() - offset);
            body[start..start + text.len()].copy_from_slice(text.as_bytes());
        };
        let (uid, token_volume) = (names::uid(), names::generate(TOKEN_VOLUME_PREFIX));
        overwrite(self.uid, &uid);
        self.token_volume.iter().for_each(|&offset| overwrite(offset, &token_volume));
        Encoded {
            attributes: Arc::new(Attributes { name: name.into(), uid: uid.into(), ..attributes.clone() }),
            resource_version: 0,
            body: body.into(),
            splice: self.encoded.splice,
            message: Default::default(),
        }
    }
}

fn is_token_volume(volume: &Value) -> bool {
    volume.text("name").starts_with(TOKEN_VOLUME_PREFIX)
}

/// Locates a string that `json` is known to contain, unless there is another like it.
fn find_only_string(json: &[u8], text: &str) -> Option<Range<usize>> {
    // The string that is meant could be spelled with escapes.
    if memmem::find(json, b"\\u").is_some() || !is_dns1123_label(text) {
        return None;
    }
    let quoted = ["\"", text, "\""].concat();
    let start = memmem::find(json, quoted.as_bytes())? + 1;
    memmem::find(&json[start..], quoted.as_bytes()).is_none().then_some(start..start + text.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_located_only_if_it_is_unambiguous() {
        for (json, want) in [
            (r#"{"name":"web"}"#, Some(9..12)),
            (r#"{"name":"web","app":"web-1","image":"my-web"}"#, Some(9..12)),
            (r#"{"app":"web","name":"web"}"#, None),
            (r#"{"name":"web","web":""}"#, None),
            (r#"{"app":"web","name":"w\u0065b"}"#, None),
        ] {
            assert_eq!(find_only_string(json.as_bytes(), "web"), want, "{json}");
        }
    }
}
