//! Priority: resolves the PriorityClass of a pod or PodGroup to its value, and allows at most one default class.

use std::sync::LazyLock;

use api::value::Read;
use apimachinery::status::Status;
use erased::Sort;
use memchr::memmem::Finder;
use serde_json::{Value, json};

use super::{Context, creates, refuse, writes};
use crate::interfaces::{AdmissionRequest, Operation};

const GROUP: &str = "scheduling.k8s.io";

static MARK: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"globalDefault\":true"));

fn default_class(context: &Context) -> Result<Option<Value>, Status> {
    let classes = context.objects.try_list(GROUP, "priorityclasses", None)?;
    // Stored JSON is compact, so a byte search skips most classes without decoding them.
    let marked = |body: &[u8]| MARK.find(body).is_some();
    let mut defaults: Vec<Value> = classes
        .iter()
        .filter(|c| marked(&c.body))
        .filter_map(|c| serde_json::from_slice::<Value>(&c.body).ok())
        .filter(|c| c["globalDefault"] == true)
        .collect();
    // Two can exist for a moment; the lower one is the safer default.
    defaults.order_by_key(|c| c["value"].as_i64());
    Ok(defaults.into_iter().next())
}

/// The class that the object's spec names, or the default one; null where there is none.
fn class_of(context: &Context, request: &AdmissionRequest<'_>) -> Result<Value, Status> {
    let class_name = request.object.text("spec.priorityClassName");
    if class_name.is_empty() {
        return Ok(default_class(context)?.unwrap_or(Value::Null));
    }
    let Some(found) = context.objects.get(GROUP, "priorityclasses", "", class_name) else {
        return Err(refuse(request, format!("no PriorityClass with name {class_name} was found")));
    };
    Ok(serde_json::from_slice(&found.body).unwrap_or(Value::Null))
}

pub(super) fn admit(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if context.group_features.preemption && creates(request, GROUP, "podgroups") {
        return admit_group(context, request);
    }
    if !writes(request, "", "pods") || !request.object["spec"].is_object() {
        return Ok(());
    }
    if request.operation == Operation::Update {
        let old = request.old_object.map(|o| &o["spec"]).unwrap_or(&Value::Null);
        for field in ["priority", "preemptionPolicy"] {
            if request.object["spec"][field].is_null() && !old[field].is_null() {
                request.object["spec"][field] = old[field].clone();
            }
        }
        return Ok(());
    }
    let class = class_of(context, request)?;
    let spec = request.object.at("spec");
    let value = class["value"].as_i64().unwrap_or(0);
    let policy = class["preemptionPolicy"].as_str().unwrap_or("PreemptLowerPriority");
    if let Some(given) = spec.maybe_int("priority")
        && given != value
    {
        return Err(refuse(
            request,
            format!(
                "the integer value of priority ({given}) must not be provided in pod spec; priority admission \
                 controller computed {value} from the given PriorityClass name"
            ),
        ));
    }
    if let Some(given) = spec.at("preemptionPolicy").as_str()
        && given != policy
    {
        return Err(refuse(
            request,
            format!(
                "the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission \
                 controller computed {policy} from the given PriorityClass name"
            ),
        ));
    }
    let spec = &mut request.object["spec"];
    name_class(spec, &class);
    spec["priority"] = json!(value);
    spec["preemptionPolicy"] = json!(policy);
    Ok(())
}

/// Sets the default class name if the spec has none.
fn name_class(spec: &mut Value, class: &Value) {
    if spec.text("priorityClassName").is_empty()
        && let Some(name) = class["metadata"]["name"].as_str()
    {
        spec["priorityClassName"] = json!(name);
    }
}

fn admit_group(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !request.object["spec"].is_object() {
        return Ok(());
    }
    let class = class_of(context, request)?;
    let value = class["value"].as_i64().unwrap_or(0);
    if let Some(given) = request.object["spec"]["priority"].as_i64().filter(|given| *given != value) {
        return Err(refuse(
            request,
            format!(
                "priority set in the pod group ({given}) must match the priority computed ({value}) based on the \
                 priority class set in the spec"
            ),
        ));
    }
    let spec = &mut request.object["spec"];
    name_class(spec, &class);
    spec["priority"] = json!(value);
    Ok(())
}

pub(super) fn validate(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !writes(request, GROUP, "priorityclasses") || request.object["globalDefault"] != true {
        return Ok(());
    }
    if let Some(default) = default_class(context)? {
        let other = default["metadata"]["name"].as_str().unwrap_or_default();
        let same = !creates(request, GROUP, "priorityclasses") && other == super::name(request);
        if !same {
            return Err(refuse(
                request,
                format!("PriorityClass {other} is already marked as default. Only one default can exist"),
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::testing::{Request, context};
    use crate::security::testing::FakeObjects;
    use std::sync::Arc;

    #[test]
    fn resolves_pod_priority() {
        let objects = Arc::new(FakeObjects::default());
        objects.put(GROUP, "priorityclasses", json!({"metadata": {"name": "high"}, "value": 100}));
        let context = context(&objects);
        for (spec, want) in [
            (json!({}), Ok(0)),
            (json!({"priorityClassName": "high"}), Ok(100)),
            (json!({"priorityClassName": "high", "priority": 100}), Ok(100)),
            (json!({"priority": 7}), Err("must not be provided")),
            (json!({"priorityClassName": "none"}), Err("no PriorityClass with name none was found")),
        ] {
            let mut request = Request::create("", "pods", json!({"metadata": {"name": "p"}, "spec": spec}));
            let got = request.with(|r| admit(&context, r));
            match want {
                Ok(value) => {
                    got.unwrap();
                    assert_eq!(request.object["spec"]["priority"], value);
                    assert_eq!(request.object["spec"]["preemptionPolicy"], "PreemptLowerPriority");
                }
                Err(text) => assert!(got.unwrap_err().message.contains(text)),
            }
        }
        for (spec, want) in [
            (json!({}), Ok(0)),
            (json!({"priorityClassName": "high"}), Ok(100)),
            (
                json!({"priorityClassName": "high", "priority": 7}),
                Err("must match the priority computed (100)"),
            ),
            (json!({"priorityClassName": "none"}), Err("no PriorityClass with name none was found")),
        ] {
            let mut request =
                Request::create(GROUP, "podgroups", json!({"metadata": {"name": "g"}, "spec": spec}));
            let got =
                request.with(|r| admit(&context, r)).map(|()| request.object["spec"]["priority"].clone());
            match want {
                Ok(value) => assert_eq!(got.unwrap(), value),
                Err(text) => assert!(got.unwrap_err().message.contains(text)),
            }
        }
        let class = json!({"metadata": {"name": "d"}, "value": 5, "globalDefault": true});
        let mut request = Request::create(GROUP, "priorityclasses", class.clone());
        request.with(|r| validate(&context, r)).unwrap();
        objects.put(GROUP, "priorityclasses", class.clone());
        assert!(request.with(|r| validate(&context, r)).is_err());
        let mut request =
            Request { operation: Operation::Update, ..Request::create(GROUP, "priorityclasses", class) };
        request.with(|r| validate(&context, r)).unwrap();
    }
}
