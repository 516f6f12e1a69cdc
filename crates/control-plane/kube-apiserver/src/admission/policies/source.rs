//! The policies that are in force, each with its bindings.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use apimachinery::status::Status;
use arc_swap::ArcSwap;
use serde_json::Value;

use super::GROUP;
use super::compiled::{Expressions, Known};
use crate::admission::Context;
use crate::admission::derived::{Derived, Each, InForce};
use crate::resource::meta;

pub(super) struct Policy {
    pub name: String,
    pub spec: Value,
    /// Compiled for the first request that the policy matches.
    expressions: OnceLock<Expressions>,
}

impl Policy {
    fn new(mut object: Value) -> Arc<Policy> {
        let name = meta::text(&object, "name").to_owned();
        Arc::new(Policy { name, spec: object["spec"].take(), expressions: OnceLock::new() })
    }

    pub fn ignores_failures(&self) -> bool {
        self.spec["failurePolicy"] == "Ignore"
    }

    pub fn expressions(&self) -> &Expressions {
        self.expressions.get_or_init(|| Expressions::new(&self.spec, &Known::default()))
    }
}

pub(super) struct Binding {
    pub name: String,
    pub spec: Value,
}

impl Binding {
    fn new(mut object: Value) -> Arc<Binding> {
        Arc::new(Binding { name: meta::text(&object, "name").to_owned(), spec: object["spec"].take() })
    }
}

/// A policy with the bindings that use it.
pub(super) struct Bound {
    pub policy: Arc<Policy>,
    pub bindings: Vec<Arc<Binding>>,
}

#[derive(Default)]
struct Parts {
    policies: Each<Arc<Policy>>,
    bindings: Each<Arc<Binding>>,
}

/// The policies of one kind, which follow their objects and those of their bindings.
pub(super) struct Source {
    policies: &'static str,
    bindings: &'static str,
    cached: Derived<Vec<Bound>, Parts>,
    from_files: ArcSwap<Vec<Bound>>,
}

impl Source {
    pub fn new(policies: &'static str, bindings: &'static str) -> Source {
        Source { policies, bindings, cached: Derived::default(), from_files: ArcSwap::default() }
    }

    pub fn load(&self, context: &Context, with_stored: bool) -> Result<InForce<Bound>, Status> {
        let resources = [self.policies, self.bindings];
        let stored =
            || self.cached.get(&*context.objects, GROUP, &resources, &|parts| self.read(context, parts));
        Ok(InForce { from_files: self.from_files.load(), stored: with_stored.then(stored).transpose()? })
    }

    /// Replaces the policies that come from files. `objects` has their bindings too.
    pub fn set_manifests(&self, objects: &[Value]) {
        let is_binding = |object: &Value| object["spec"]["policyName"].is_string();
        let (bindings, policies): (Vec<_>, Vec<_>) = objects.iter().cloned().partition(is_binding);

        let (policies, bindings) =
            (policies.into_iter().map(Policy::new), bindings.into_iter().map(Binding::new));
        self.from_files.store(Arc::new(bound(policies, bindings)));
    }

    fn read(&self, context: &Context, parts: &mut Parts) -> Result<Vec<Bound>, Status> {
        let list = |resource: &str| context.objects.try_list(GROUP, resource, None);

        parts.bindings.update(list(self.bindings)?, |object, _| Binding::new(object))?;
        // A new status or label leaves the compiled expressions as they are.
        parts.policies.update(list(self.policies)?, |object, earlier| {
            earlier.filter(|earlier| earlier.spec == object["spec"]).unwrap_or_else(|| Policy::new(object))
        })?;

        Ok(bound(parts.policies.values().cloned(), parts.bindings.values().cloned()))
    }
}

/// Leaves out the policies without a binding, which do nothing.
fn bound(
    policies: impl Iterator<Item = Arc<Policy>>,
    bindings: impl Iterator<Item = Arc<Binding>>,
) -> Vec<Bound> {
    let mut by_policy: HashMap<String, Vec<Arc<Binding>>> = HashMap::new();
    for binding in bindings {
        let policy = binding.spec["policyName"].as_str().unwrap_or_default();
        by_policy.entry(policy.to_owned()).or_default().push(binding);
    }

    policies.filter_map(|policy| Some(Bound { bindings: by_policy.remove(&policy.name)?, policy })).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::admission::testing::context;
    use crate::security::testing::FakeObjects;

    #[test]
    fn a_policy_is_compiled_at_its_first_use_and_again_only_when_its_spec_changes() {
        let objects = Arc::new(FakeObjects::default());
        let (context, source) = (context(&objects), Source::new("policies", "bindings"));
        let put = |name: &str, expression: &str, status: u8| {
            let spec = json!({"validations": [{"expression": expression}]});
            objects.put(
                GROUP,
                "policies",
                json!({"metadata": {"name": name}, "spec": spec, "status": status}),
            );
            objects.put(GROUP, "bindings", json!({"metadata": {"name": name}, "spec": {"policyName": name}}));
        };
        let compiled = || {
            let in_force = source.load(&context, true).unwrap();
            Vec::from_iter(in_force.iter().map(|bound| bound.policy.expressions.get().is_some()))
        };

        put("a", "true", 0);
        assert_eq!(compiled(), [false]);
        source.load(&context, true).unwrap().iter().next().unwrap().policy.expressions();

        put("b", "true", 0);
        put("a", "true", 1);
        assert_eq!(compiled(), [true, false]);

        put("a", "false", 1);
        assert_eq!(compiled(), [false, false]);
    }
}
