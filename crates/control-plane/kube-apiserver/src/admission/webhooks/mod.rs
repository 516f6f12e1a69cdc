//! Admission webhooks: configured servers that review writes, and may change them.

pub mod client;
pub mod conversion;

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::managed_fields;
use apimachinery::patch::json::JsonPatch;
use apimachinery::status::Status;
use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use serde::Serialize;
use serde_json::Value;

use super::conditions::{ConditionError, SharedVariables, all_hold};
use super::derived::{Derived, Each, InForce};
use super::description::describe;
use super::matching;
use super::metrics::{CallOutcome, Step};
use super::{Context, items};
use crate::interfaces::{AdmissionRequest, AdmissionTarget, Notes, Operation, Presented};
use crate::resource::meta;
use crate::security::failure;

const GROUP: &str = "admissionregistration.k8s.io";
const TIMEOUT_SECONDS_DEFAULT: u64 = 10;
const TIMEOUT_SECONDS_MAX: u64 = 30;

/// One webhook of one configuration.
struct Hook {
    /// Distinguishes hooks of the same name: the configuration's name and UID, and the position.
    id: String,
    name: String,
    spec: Value,
}

impl Hook {
    fn ignores_failures(&self) -> bool {
        self.spec["failurePolicy"] == "Ignore"
    }

    fn timeout(&self) -> Duration {
        let seconds = self.spec["timeoutSeconds"].as_u64().unwrap_or(TIMEOUT_SECONDS_DEFAULT);
        Duration::from_secs(seconds.clamp(1, TIMEOUT_SECONDS_MAX))
    }
}

type Hooks = Vec<Arc<Hook>>;

/// The hooks of one configuration resource, which follow its objects.
struct Source {
    resource: &'static str,
    cached: Derived<Hooks, Each<Hooks>>,
    from_files: ArcSwap<Hooks>,
}

impl Source {
    fn new(resource: &'static str) -> Source {
        Source { resource, cached: Derived::default(), from_files: ArcSwap::default() }
    }

    fn hooks(&self, context: &Context, with_stored: bool) -> Result<InForce<Arc<Hook>>, Status> {
        let stored =
            || self.cached.get(&*context.objects, GROUP, &[self.resource], &|each| self.read(context, each));
        Ok(InForce { from_files: self.from_files.load(), stored: with_stored.then(stored).transpose()? })
    }

    fn read(&self, context: &Context, each: &mut Each<Hooks>) -> Result<Hooks, Status> {
        let configurations = context.objects.try_list(GROUP, self.resource, None)?;
        each.update(configurations, |configuration, _| hooks_of(&configuration))?;
        Ok(each.values().flatten().cloned().collect())
    }
}

fn hooks_of(configuration: &Value) -> Hooks {
    let hooks = items(configuration, "webhooks").enumerate().map(|(i, spec)| Hook {
        id: format!("{}/{}/{i}", meta::text(configuration, "name"), meta::text(configuration, "uid")),
        name: spec["name"].as_str().unwrap_or_default().to_owned(),
        spec: spec.clone(),
    });
    hooks.map(Arc::new).collect()
}

/// Why a webhook call did not allow the request.
enum CallError {
    /// The webhook denied the request, with this response.
    Denied(Status, Box<Value>),
    /// The call failed or the response was invalid; the failure policy applies.
    Failed(String),
    /// The request cannot be admitted, regardless of the failure policy.
    Fatal(Status),
}

/// The reinvocation state of one request's mutating webhooks.
#[derive(Default)]
pub struct Round {
    /// Webhooks already called that must be reinvoked if the object is mutated after them.
    reinvocable: HashSet<String>,
    /// The reinvocable webhooks after whose call the object changed.
    again: HashSet<String>,
    pub changed: bool,
}

impl Round {
    /// Whether a webhook must be called again if the object changes now.
    pub fn has_reinvocable(&self) -> bool {
        !self.reinvocable.is_empty()
    }

    /// Records that the reinvoked built-in plugins changed the object after the webhooks saw it.
    pub fn plugins_changed(&mut self) {
        self.again.extend(self.reinvocable.drain());
    }
}

pub struct Webhooks {
    mutating: Source,
    validating: Source,
    client: client::Client,
}

impl Default for Webhooks {
    fn default() -> Webhooks {
        Webhooks {
            mutating: Source::new("mutatingwebhookconfigurations"),
            validating: Source::new("validatingwebhookconfigurations"),
            client: client::Client::default(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Review<'a> {
    kind: &'static str,
    api_version: String,
    request: ReviewRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReviewRequest<'a> {
    uid: &'a str,
    #[serde(flatten)]
    description: Value,
    object: Cow<'a, Value>,
    old_object: Option<Cow<'a, Value>>,
}

/// The AdmissionReview of a request. It borrows the objects, unless the webhook wants them in another version.
fn review<'a>(
    uid: &'a str,
    presented: &Presented,
    request: &'a AdmissionRequest<'_>,
    version: &str,
) -> Result<Review<'a>, Status> {
    let request = ReviewRequest {
        uid,
        description: describe(presented, request),
        object: request.versions.present(request.object, presented)?,
        old_object: request.old_object.map(|old| request.versions.present(old, presented)).transpose()?,
    };
    Ok(Review { kind: "AdmissionReview", api_version: format!("admission.k8s.io/{version}"), request })
}

/// Converts a webhook's result into a denial Status.
fn denial(name: &str, result: &Value) -> Status {
    let mut status: Status = serde_json::from_value(result.clone()).unwrap_or_default();
    status.code = status.code.max(400);
    status.status = "Failure".into();
    let denied = format!("admission webhook {name:?} denied the request");
    status.message = if !status.message.is_empty() {
        format!("{denied}: {}", status.message)
    } else if !status.reason.is_empty() {
        format!("{denied}: {}", status.reason)
    } else {
        format!("{denied} without explanation")
    };
    status
}

/// Validates the returned AdmissionReview and extracts its `response`.
fn verified<'a>(uid: &str, version: &str, step: Step, answer: &'a Value) -> Result<&'a Value, String> {
    let got =
        (answer["apiVersion"].as_str().unwrap_or_default(), answer["kind"].as_str().unwrap_or_default());
    let want = (format!("admission.k8s.io/{version}"), "AdmissionReview");
    let empty_v1beta1 = version == "v1beta1" && got == ("", "");
    if got != (want.0.as_str(), want.1) && !empty_v1beta1 {
        return Err(format!(
            "expected webhook response of {}, Kind={}, got {}, Kind={}",
            want.0, want.1, got.0, got.1
        ));
    }
    let response = &answer["response"];
    if !response.is_object() {
        return Err("webhook response was absent".into());
    }
    if version == "v1" && response["uid"] != uid {
        let got = response["uid"].as_str().unwrap_or_default();
        return Err(format!("expected response.uid={uid:?}, got {got:?}"));
    }
    let has_patch = response["patch"].as_str().is_some_and(|patch| !patch.is_empty());
    let why = match (step, has_patch, !response["patchType"].is_null()) {
        _ if version != "v1" => return Ok(response),
        (_, false, false) | (Step::Admit, true, true) => return Ok(response),
        (Step::Admit, true, false) => "webhook returned response.patch but not response.patchType",
        (Step::Admit, false, true) => "webhook returned response.patchType but not response.patch",
        (Step::Validate, true, _) => "validating webhook may not return response.patch",
        (Step::Validate, false, true) => "validating webhook may not return response.patchType",
    };
    Err(why.into())
}

/// Passes a response's warnings to the client, and its annotations to the audit log.
fn take_notes(hook: &Hook, response: &Value, notes: &mut Notes) {
    notes.warnings.extend(items(response, "warnings").filter_map(|w| w.as_str().map(str::to_owned)));
    for (key, value) in response["auditAnnotations"].as_object().into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        notes.annotations.entry(format!("{}/{key}", hook.name)).or_insert_with(|| value.to_owned());
    }
}

impl Webhooks {
    /// Replaces the mutating or the validating webhooks that come from files.
    pub(super) fn set_manifests(&self, mutating: bool, configurations: &[Value]) {
        let source = if mutating { &self.mutating } else { &self.validating };
        source.from_files.store(Arc::new(configurations.iter().flat_map(hooks_of).collect()));
    }

    /// Whether a webhook matches the request, and in which version.
    fn wants(
        context: &Context,
        hook: &Hook,
        request: &AdmissionRequest<'_>,
    ) -> Result<Option<Presented>, Status> {
        let spec = &hook.spec;
        let presented = matching::presented(&spec["rules"], &spec["matchPolicy"], request);
        let Some(presented) = presented else { return Ok(None) };
        let namespace = matching::namespace_matches(context, &spec["namespaceSelector"], request);
        let object = matching::object_matches(&spec["objectSelector"], request);
        match (namespace, object) {
            (Ok(false), _) | (_, Ok(false)) => Ok(None),
            (Err(why), _) | (_, Err(why)) => Err(failure::internal(why)),
            (Ok(true), Ok(true)) => Ok(Some(presented)),
        }
    }

    /// Whether the rules of any webhook may match such a write. One that cannot be read may.
    pub fn may_match(&self, context: &Context, target: &AdmissionTarget<'_>) -> bool {
        let matches =
            |hook: &Arc<Hook>| items(&hook.spec, "rules").any(|rule| matching::may_match(rule, target));
        let with_stored = !matching::is_exempt(target.group, target.resource);
        [&self.mutating, &self.validating]
            .iter()
            .any(|source| source.hooks(context, with_stored).ok().is_none_or(|all| all.iter().any(matches)))
    }

    /// Whether all match conditions hold. Errors are subject to the failure policy.
    fn conditions_hold(
        context: &Context,
        hook: &Hook,
        presented: &Presented,
        request: &AdmissionRequest<'_>,
        variables: &mut SharedVariables,
    ) -> Result<bool, Status> {
        if items(&hook.spec, "matchConditions").len() == 0 {
            return Ok(true);
        }
        let variables = variables.get(context, presented, request).map_err(ConditionError::Request);
        match variables.and_then(|variables| all_hold(&hook.spec["matchConditions"], variables)) {
            Ok(hold) => Ok(hold),
            Err(_) if hook.ignores_failures() => Ok(false),
            Err(why) => Err(super::refuse(request, why)),
        }
    }

    async fn call(
        &self,
        context: &Context,
        hook: &Hook,
        presented: &Presented,
        request: &AdmissionRequest<'_>,
        step: Step,
    ) -> Result<Value, CallError> {
        if request.dry_run && !matches!(hook.spec["sideEffects"].as_str(), Some("None" | "NoneOnDryRun")) {
            let text = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(CallError::Fatal(Status::bad_request(text)));
        }
        let versions: Vec<&str> =
            items(&hook.spec, "admissionReviewVersions").filter_map(Value::as_str).collect();
        let version = versions.into_iter().find(|v| matches!(*v, "v1" | "v1beta1"));
        let Some(version) = version else {
            return Err(CallError::Failed(
                "webhook does not accept known AdmissionReview versions (v1, v1beta1)".into(),
            ));
        };
        let uid = uuid::Uuid::new_v4().to_string();
        let body = review(&uid, presented, request, version).map_err(CallError::Fatal)?;
        let answer =
            self.client.post(&*context.objects, &hook.spec["clientConfig"], &body, hook.timeout()).await;
        let answer = answer.map_err(|why| CallError::Failed(format!("failed to call webhook: {why}")))?;
        let response = verified(&uid, version, step, &answer)
            .map_err(|why| CallError::Failed(format!("received invalid webhook response: {why}")))?;
        if response["allowed"] != true {
            return Err(CallError::Denied(denial(&hook.name, &response["status"]), response.clone().into()));
        }
        Ok(response.clone())
    }

    /// As [`Webhooks::call`], counted in the metrics.
    async fn call_webhook(
        &self,
        context: &Context,
        hook: &Hook,
        presented: &Presented,
        request: &AdmissionRequest<'_>,
        step: Step,
    ) -> Result<Value, CallError> {
        let began = Instant::now();
        let outcome = self.call(context, hook, presented, request, step).await;
        let call_outcome = match &outcome {
            Ok(_) => CallOutcome::Allowed,
            Err(CallError::Denied(status, _)) => CallOutcome::Denied(status.code),
            Err(CallError::Failed(_)) if hook.ignores_failures() => CallOutcome::Ignored,
            Err(CallError::Failed(_)) => CallOutcome::Failed,
            Err(CallError::Fatal(_)) => CallOutcome::Broken,
        };
        context.metrics.webhook(&hook.name, step, request.operation, call_outcome, began.elapsed());
        outcome
    }

    /// Applies the failure policy to a failed call.
    fn settle(hook: &Hook, call_error: CallError, notes: &mut Notes) -> Result<(), Status> {
        match call_error {
            CallError::Denied(status, response) => {
                take_notes(hook, &response, notes);
                Err(status)
            }
            CallError::Fatal(status) => Err(status),
            CallError::Failed(why) if hook.ignores_failures() => {
                tracing::warn!(
                    webhook = hook.name,
                    why,
                    "failed to call the admission webhook; skipping it because its failurePolicy is Ignore"
                );
                Ok(())
            }
            CallError::Failed(why) => {
                Err(failure::internal(format!("failed calling webhook {:?}: {why}", hook.name)))
            }
        }
    }

    /// Calls the mutating webhooks one after the other. In a second round only those that request it are called.
    pub async fn mutate(
        &self,
        context: &Context,
        request: &mut AdmissionRequest<'_>,
        round: &mut Round,
        second: bool,
    ) -> Result<(), Status> {
        if context.group_features.webhooks_skip_reviews && matching::is_review(request) {
            return Ok(());
        }
        let hooks = self.mutating.hooks(context, !matching::is_exempt(request.group, request.resource))?;
        let mut variables = SharedVariables::default();
        for hook in hooks.iter() {
            if second && !round.again.contains(&hook.id) {
                continue;
            }
            let Some(presented) = Self::wants(context, hook, request)? else { continue };
            if !Self::conditions_hold(context, hook, &presented, request, &mut variables)? {
                continue;
            }

            // The webhook may change the object.
            variables = SharedVariables::default();
            let began = Instant::now();
            let outcome = Box::pin(self.call_webhook(context, hook, &presented, request, Step::Admit)).await;
            request.notes.waited += began.elapsed();
            match outcome {
                Ok(response) => {
                    take_notes(hook, &response, request.notes);
                    match patched(&response, &presented, request) {
                        Ok(Some(mut object)) => {
                            request.notes.warnings.extend(repair_managed_fields(&mut object, request.object));
                            *request.object = object;
                            round.changed = true;
                            round.again.extend(round.reinvocable.drain());
                        }
                        Ok(None) => {}
                        Err(call_error) => Self::settle(hook, call_error, request.notes)?,
                    }
                }
                Err(call_error) => Self::settle(hook, call_error, request.notes)?,
            }
            if hook.spec["reinvocationPolicy"] == "IfNeeded" {
                round.reinvocable.insert(hook.id.clone());
            }
        }
        Ok(())
    }

    /// Calls all validating webhooks concurrently; the first denial in their order is returned.
    pub async fn validate(
        &self,
        context: &Context,
        request: &mut AdmissionRequest<'_>,
    ) -> Result<(), Status> {
        if context.group_features.webhooks_skip_reviews && matching::is_review(request) {
            return Ok(());
        }
        let hooks = self.validating.hooks(context, !matching::is_exempt(request.group, request.resource))?;
        let (mut calls, mut variables) = (Vec::new(), SharedVariables::default());
        for hook in hooks.iter() {
            if let Some(presented) = Self::wants(context, hook, request)?
                && Self::conditions_hold(context, hook, &presented, request, &mut variables)?
            {
                calls.push((hook, presented));
            }
        }
        if calls.is_empty() {
            return Ok(());
        }
        let shared = &*request;
        let began = Instant::now();
        let pending_calls = calls
            .iter()
            .map(|(hook, presented)| self.call_webhook(context, hook, presented, shared, Step::Validate));
        let answers = join_all(pending_calls).await;
        request.notes.waited += began.elapsed();
        for ((hook, _), answer) in calls.iter().zip(answers) {
            match answer {
                Ok(response) => take_notes(hook, &response, request.notes),
                Err(call_error) => Self::settle(hook, call_error, request.notes)?,
            }
        }
        Ok(())
    }
}

/// The object after the response's patch; `None` when it changes nothing.
fn patched(
    response: &Value,
    presented: &Presented,
    request: &AdmissionRequest<'_>,
) -> Result<Option<Value>, CallError> {
    let Some(patch) = response["patch"].as_str().filter(|p| !p.is_empty()) else { return Ok(None) };
    if response["patchType"] != "JSONPatch" && !response["patchType"].is_null() {
        return Err(CallError::Failed(format!("unsupported patch type {}", response["patchType"])));
    }
    let undecodable = |e: &dyn std::fmt::Display| {
        CallError::Failed(format!("received undecodable patch in webhook response: {e}"))
    };
    let patch = STANDARD.decode(patch).map_err(|e| undecodable(&e))?;
    let patch = JsonPatch::decode(&patch).map_err(|e| undecodable(&e))?;
    if patch.is_empty() {
        return Ok(None);
    }
    if request.operation == Operation::Delete || !request.object.is_object() {
        return Err(CallError::Fatal(failure::internal(
            "admission webhook attempted to modify the object, which is not supported for this operation",
        )));
    }
    let mut object =
        request.versions.present(request.object, presented).map_err(CallError::Fatal)?.into_owned();
    patch.apply(&mut object).map_err(|e| CallError::Fatal(failure::internal(e)))?;
    let object = request.versions.restore(object, request.object).map_err(CallError::Fatal)?;
    Ok((object != *request.object).then_some(object))
}

/// Puts back the managed fields of `before` if a patch has made them unreadable, and returns a warning. A webhook with
/// old API types drops the members that it does not know, which would fail every later apply.
fn repair_managed_fields(object: &mut Value, before: &Value) -> Option<String> {
    let is_readable = |entry: &Value| {
        matches!(entry["operation"].as_str(), Some("Apply" | "Update"))
            && entry["apiVersion"].as_str().is_some_and(|version| !version.is_empty())
            && entry["fieldsType"] == "FieldsV1"
            && managed_fields::set::parse(&entry["fieldsV1"]).is_some()
    };
    let earlier = &before["metadata"]["managedFields"];
    let patched = &object["metadata"]["managedFields"];
    if patched == earlier {
        return None;
    }
    let unreadable = patched.as_array()?.iter().position(|entry| !is_readable(entry))?;

    if earlier.is_null() {
        meta::clear(object, "managedFields");
    } else {
        meta::set(object, "managedFields", earlier.clone());
    }
    Some(format!(
        ".metadata.managedFields was restored, because a mutating webhook made its entry {unreadable} invalid"
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fixtures::{Answer, Certificate, Service};
    use serde_json::json;

    use super::*;
    use crate::admission::testing::{Request, context};
    use crate::admission::versions::VersionsOf;
    use crate::security::testing::FakeObjects;

    #[test]
    fn denials_map_to_status_message_and_code() {
        for (result, message, code) in [
            (json!({"message": "no", "code": 403}), "admission webhook \"h\" denied the request: no", 403),
            (json!({"reason": "bad"}), "admission webhook \"h\" denied the request: bad", 400),
            (Value::Null, "admission webhook \"h\" denied the request without explanation", 400),
        ] {
            let status = denial("h", &result);
            assert_eq!((status.message.as_str(), status.code), (message, code));
        }
    }

    #[test]
    fn a_patch_needs_its_type_and_a_mutating_webhook() {
        for (step, patch, kind, valid) in [
            (Step::Admit, Some("W10="), Some("JSONPatch"), true),
            (Step::Admit, Some("W10="), None, false),
            (Step::Admit, None, Some("JSONPatch"), false),
            (Step::Validate, None, None, true),
            (Step::Validate, Some("W10="), Some("JSONPatch"), false),
        ] {
            let answer = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
                "response": {"uid": "u", "patch": patch, "patchType": kind}});
            assert_eq!(verified("u", "v1", step, &answer).is_ok(), valid, "{step:?} {answer}");
        }
    }

    #[test]
    fn a_denial_keeps_its_warnings_and_audit_annotations() {
        let (hook, mut notes) =
            (Hook { id: String::new(), name: "h".into(), spec: Value::Null }, Notes::default());
        let response = json!({"warnings": ["w"], "auditAnnotations": {"k": "v"}});
        Webhooks::settle(&hook, CallError::Denied(denial("h", &Value::Null), response.into()), &mut notes)
            .unwrap_err();
        assert_eq!((&*notes.warnings[0], &*notes.annotations["h/k"]), ("w", "v"));
    }

    /// A webhook server that adds a label, or denies objects that are named `denied`.
    fn serve() -> Service {
        Service::https_for(&["localhost"], |received| {
            let request = &received.json()["request"];
            let patch = STANDARD.encode(r#"[{"op":"add","path":"/metadata/labels","value":{"seen":"yes"}}]"#);
            let response = if request["name"] == "denied" {
                json!({"uid": request["uid"], "allowed": false, "status": {"message": "not this one"}})
            } else {
                json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": patch,
                    "warnings": ["careful"]})
            };
            let review =
                json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response});
            Answer::json(&review)
        })
    }

    #[tokio::test]
    async fn webhook_calls_patch_warn_deny_or_fail() {
        let Service { address, authority: pem, .. } = serve();
        let port = address.port();
        let objects = Arc::new(FakeObjects::default());
        let hook = |bundle: &str, policy: &str| {
            json!({"metadata": {"name": "c"}, "webhooks": [{
                "name": "h.example.com", "failurePolicy": policy, "sideEffects": "None",
                "admissionReviewVersions": ["v1"],
                "clientConfig": {"url": format!("https://localhost:{port}/"), "caBundle": STANDARD.encode(bundle)},
                "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]}],
            }]})
        };
        let context = context(&objects);
        let webhooks = Webhooks::default();
        let run = async |name: &str| {
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let mut request = Request::create("", "configmaps", object);
            let mut round = Round::default();
            let (mut object, user, mut notes) =
                (request.object.take(), request.user.clone(), Notes::default());
            let mut admission = AdmissionRequest {
                versions: &VersionsOf::default(),
                operation: Operation::Create,
                group: "",
                version: "v1",
                kind: "ConfigMap",
                resource: "configmaps",
                subresource: "",
                namespace: "a",
                name,
                user: &user,
                dry_run: false,
                options: &Value::Null,
                object: &mut object,
                old_object: None,
                notes: &mut notes,
            };
            let result = webhooks.mutate(&context, &mut admission, &mut round, false).await;
            (result.map_err(|s| s.message), object, notes.warnings)
        };
        objects.put(GROUP, "mutatingwebhookconfigurations", hook(&pem, "Fail"));
        let (result, object, warnings) = run("x").await;
        assert_eq!((result, &object["metadata"]["labels"]["seen"]), (Ok(()), &json!("yes")));
        assert_eq!(warnings, ["careful"]);
        let (result, _, _) = run("denied").await;
        assert_eq!(
            result.unwrap_err(),
            "admission webhook \"h.example.com\" denied the request: not this one"
        );
        let other = Certificate::for_hosts(&["localhost"]).pem;
        objects.put(GROUP, "mutatingwebhookconfigurations", hook(&other, "Fail"));
        let (result, _, _) = run("x").await;
        assert!(result.unwrap_err().starts_with(
            "Internal error occurred: failed calling webhook \"h.example.com\": failed to call webhook: Post \"https://localhost"
        ));
        objects.put(GROUP, "mutatingwebhookconfigurations", hook(&other, "Ignore"));
        let (result, object, _) = run("x").await;
        assert_eq!((result, object["metadata"].get("labels")), (Ok(()), None));
    }

    #[test]
    fn managed_fields_are_restored_only_if_a_patch_makes_them_unreadable() {
        let entry = json!({"manager": "m", "operation": "Apply", "apiVersion": "v1",
            "fieldsType": "FieldsV1", "fieldsV1": {"f:data": {}}});
        let before = json!({"metadata": {"managedFields": [entry]}});

        for member in ["manager", "operation", "apiVersion", "fieldsType", "fieldsV1"] {
            let mut object = before.clone();
            object["metadata"]["managedFields"][0][member] = "".into();
            let warning = repair_managed_fields(&mut object, &before);
            assert_eq!(warning.is_some(), member != "manager", "{member}");
            assert_eq!(object == before, member != "manager", "{member}");
        }
    }
}
