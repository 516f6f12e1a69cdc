//! The rule that a container with `CAP_SYS_ADMIN` cannot turn off privilege escalation, and its exception for updates.

use serde_json::Value;

use crate::check::Errors;
use crate::value::Read;

pub const CONFLICT: &str =
    "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";

/// Whether a container's security context adds the capability, in the one spelling that the rule knows.
pub fn is_added(context: &Value) -> bool {
    context.list("capabilities.add").iter().any(|capability| capability == "CAP_SYS_ADMIN")
}

/// Removes the rule's errors from those of an update, if the stored pod or template `old` already has the capability in
/// a container that does not ask for escalation.
pub fn tolerate(errors: &mut Errors, old: &Value) {
    if !errors.iter().any(|error| error.detail == CONFLICT) {
        return;
    }

    let lists = ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"];
    let mut contexts = lists.iter().flat_map(|list| old.list(list)).map(|c| c.at("securityContext"));
    if contexts.any(|context| is_added(context) && !context.flag("allowPrivilegeEscalation")) {
        errors.retain(|error| error.detail != CONFLICT);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template(capability: &str, escalation: Option<bool>) -> Value {
        let context = json!({"capabilities": {"add": [capability]}, "allowPrivilegeEscalation": escalation});
        let spec = json!({"containers": [{"name": "c", "image": "i", "securityContext": context}]});
        let mut object = json!({"metadata": {"name": "a", "namespace": "n"}, "template": {"spec": spec}});
        crate::strategy("", "podtemplates").defaults(&mut object);
        object
    }

    #[test]
    fn escalation_can_be_turned_off_only_where_the_capability_was_stored_without_asking_for_it() {
        let (rules, new) = (crate::strategy("", "podtemplates"), template("CAP_SYS_ADMIN", Some(false)));
        assert_eq!(rules.validate(&new)[0].detail, CONFLICT);

        for (old, is_accepted) in [
            (template("CAP_SYS_ADMIN", None), true),
            (template("CAP_SYS_ADMIN", Some(true)), false),
            (template("NET_ADMIN", None), false),
        ] {
            assert_eq!(rules.validate_update(&new, &old).is_empty(), is_accepted, "{old}");
        }
    }
}
