//! Validation of pod updates.

use serde_json::Value;

use super::annotations::{self, MIRROR};
use super::scheduling;
use super::validation::{MAX_DEADLINE, metadata_and_spec};
use crate::check::{self, Errors, Report};
use crate::equality;
use crate::path::Path;
use crate::value::{Read, Write, quantity, same_quantity};

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub fn update(new: &Value, old: &Value) -> Errors {
    let spec_path = Path::new("spec");
    let (spec, was) = (new.at("spec"), old.at("spec"));
    if spec == was {
        // Most updates touch metadata only.
        let mut errors = Errors::new();
        annotations::validate_update(&mut errors, new, old);
        return errors;
    }
    let mut errors = metadata_and_spec(new);
    annotations::validate_update(&mut errors, new, old);
    for list in ["containers", "initContainers"] {
        if spec.list(list).len() != was.list(list).len() {
            errors.forbidden(&spec_path.child(list), "pod updates may not add or remove containers");
            return errors;
        }
    }
    let deadline_path = spec_path.child("activeDeadlineSeconds");
    match (spec.maybe_int("activeDeadlineSeconds"), was.maybe_int("activeDeadlineSeconds")) {
        (Some(now), _) if !(0..=MAX_DEADLINE).contains(&now) => {
            errors.invalid(&deadline_path, now, format!("must be between 0 and {MAX_DEADLINE}, inclusive"));
            return errors;
        }
        (Some(now), Some(before)) if before < now => {
            errors.invalid(&deadline_path, now, "must be less than or equal to previous value");
            return errors;
        }
        (None, Some(_)) => {
            errors.invalid(
                &deadline_path,
                Value::Null,
                "must not update from a positive integer to nil value",
            );
        }
        _ => {}
    }
    scheduling::tolerations_update(
        &mut errors,
        spec.list("tolerations"),
        was.list("tolerations"),
        &spec_path.child("tolerations"),
    );
    let gates = was.list("schedulingGates");
    for (i, gate) in spec.list("schedulingGates").iter().enumerate() {
        if !gates.iter().any(|g| g.text("name") == gate.text("name")) {
            errors.forbidden(
                &spec_path.child("schedulingGates").index(i).child("name"),
                format!("only deletion is allowed, but found new scheduling gate '{}'", gate.text("name")),
            );
        }
    }
    if equality::same(spec, was) {
        return errors;
    }
    let mut munged = spec.clone();
    for list in ["containers", "initContainers"] {
        for (container, before) in munged.list_mut(list).zip(was.list(list)) {
            container.copy_from(before, "image");
        }
    }
    for member in ["activeDeadlineSeconds", "schedulingGates", "tolerations"] {
        munged.copy_from(was, member);
    }
    if was.int("terminationGracePeriodSeconds") < 0 && spec.int("terminationGracePeriodSeconds") == 1 {
        munged.copy_from(was, "terminationGracePeriodSeconds");
    }
    if !gates.is_empty() {
        gated_update(&mut errors, &mut munged, was, &spec_path);
    }
    if !equality::same(&munged, was) {
        let changes = difference(was, &munged);
        errors.forbidden(
            &spec_path,
            format!("pod updates may not change fields other than {UPDATABLE}\n{changes}"),
        );
    }
    errors
}

/// A pod with scheduling gates may still narrow its node constraints.
fn gated_update(errors: &mut Errors, munged: &mut Value, was: &Value, path: &Path<'_>) {
    let (now, before) = (munged.at("nodeSelector"), was.at("nodeSelector"));
    let kept = before.as_object().into_iter().flatten().all(|(key, value)| now.get_or_null(key) == value);
    if !kept {
        errors.invalid(
            &path.child("nodeSelector"),
            now.clone(),
            "only additions to spec.nodeSelector are allowed (no mutations or deletions)",
        );
    }
    munged.copy_from(was, "nodeSelector");
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let (now, before) = (munged.at("affinity.nodeAffinity"), was.at("affinity.nodeAffinity"));
    if !equality::same(now, before) {
        let affinity = path.child("affinity");
        let node = affinity.child("nodeAffinity");
        let path = node.child(REQUIRED);
        let terms = |a: &Value| a.at(REQUIRED).list("nodeSelectorTerms").to_vec();
        let (now_terms, before_terms) = (terms(now), terms(before));
        if !before_terms.is_empty() && now_terms.len() != before_terms.len() {
            errors.invalid(
                &path.child("nodeSelectorTerms"),
                now.at(REQUIRED).at("nodeSelectorTerms").clone(),
                "no additions/deletions to non-empty NodeSelectorTerms list are allowed",
            );
        } else {
            for (i, (now, before)) in now_terms.iter().zip(&before_terms).enumerate() {
                const LISTS: [&str; 2] = ["matchExpressions", "matchFields"];
                // An empty term matches no node, so an addition would widen it.
                let is_empty = |term: &Value| LISTS.iter().all(|list| term.list(list).is_empty());
                let only_more = is_empty(now) == is_empty(before)
                    && LISTS.iter().all(|list| now.list(list).starts_with(before.list(list)));
                if !only_more {
                    errors.invalid(
                        &path.child("nodeSelectorTerms").index(i),
                        now.clone(),
                        "only additions are allowed (no mutations or deletions)",
                    );
                }
            }
        }
        match was.at("affinity.nodeAffinity") {
            Value::Null => {
                munged.remove("affinity.nodeAffinity");
                let empty = munged.at("affinity").as_object().is_some_and(serde_json::Map::is_empty);
                if empty && !was.has("affinity") {
                    munged.remove("affinity");
                }
            }
            before => munged.put("affinity.nodeAffinity", before.clone()),
        }
    }
}

/// The members that differ, one line for each.
fn difference(old: &Value, new: &Value) -> String {
    let mut lines = vec![];
    collect(old, new, String::new(), &mut lines);
    lines.join("\n")
}

fn collect(old: &Value, new: &Value, at: String, lines: &mut Vec<String>) {
    const MAX_LINES: usize = 20;
    if lines.len() >= MAX_LINES || equality::same(old, new) {
        return;
    }
    match (old, new) {
        (Value::Object(a), Value::Object(b)) => {
            let mut names: Vec<&String> = a.keys().chain(b.keys().filter(|k| !a.contains_key(*k))).collect();
            names.sort();
            for name in names {
                let at = if at.is_empty() { name.clone() } else { format!("{at}.{name}") };
                collect(old.get_or_null(name), new.get_or_null(name), at, lines);
            }
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            for (i, (a, b)) in a.iter().zip(b).enumerate() {
                collect(a, b, format!("{at}[{i}]"), lines);
            }
        }
        _ => lines.push(format!("{at}: {old} -> {new}")),
    }
}

/// Validates the users that the runtime reports for a pod's containers. `path` is that of the pod's status.
fn container_users(errors: &mut Errors, pod: &Value, path: &Path<'_>) {
    for list in ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"] {
        for (index, status) in pod.at("status").list(list).iter().enumerate() {
            let Some(user) = status.at("user").get("linux") else { continue };
            let list = path.child(list);
            let status = list.index(index);
            let users = status.child("user");
            let path = users.child("linux");
            if pod.text("spec.os.name") == "windows" {
                errors.forbidden(&path, "cannot be set for a windows pod");
                continue;
            }

            // An image may run as any user that Linux has, which is more than a pod may ask for.
            if u32::try_from(user.int("uid")).is_err() {
                let why = format!("must be between 0 and {}, inclusive", u32::MAX);
                errors.invalid(&path.child("uid"), user.int("uid"), why);
            }
            super::container::user_id(errors, user.at("gid"), &path.child("gid"));
            let groups = path.child("supplementalGroups");
            for (index, group) in user.list("supplementalGroups").iter().enumerate() {
                super::container::user_id(errors, group, &groups.index(index));
            }
        }
    }
}

/// Must not read what [`super::PARTIAL_UPDATES`] lists.
pub fn status_update(new: &Value, old: &Value) -> Errors {
    let mut errors = Errors::new();
    annotations::validate_update(&mut errors, new, old);
    let path = Path::new("status");
    for (i, condition) in new.list("status.conditions").iter().enumerate() {
        let kind = condition.text("type");
        let list = path.child("conditions");
        let path = list.index(i);
        if condition.int("observedGeneration") < 0 {
            errors.invalid(
                &path.child("observedGeneration"),
                condition.int("observedGeneration"),
                "must be a non-negative integer",
            );
        }
        if !matches!(kind, "PodScheduled" | "Ready" | "Initialized") {
            errors.invalid_each(&path.child("Type"), kind, check::qualified_name(kind));
        }
    }
    let nominated = new.text("status.nominatedNodeName");
    if !nominated.is_empty() && nominated != old.text("status.nominatedNodeName") {
        errors.invalid_each(&path.child("nominatedNodeName"), nominated, check::dns1123_subdomain(nominated));
        if !old.text("spec.nodeName").is_empty() {
            errors.forbidden(
                &path.child("nominatedNodeName"),
                "may not be set on pods that are already bound to a node",
            );
        }
    }
    if new.int("status.observedGeneration") < 0 {
        errors.invalid(
            &path.child("observedGeneration"),
            new.int("status.observedGeneration"),
            "must be a non-negative integer",
        );
    }
    errors.immutable(&path.child("qosClass"), new.at("status.qosClass"), old.at("status.qosClass"));
    resurrection(&mut errors, new, old, &path);
    claims_given(&mut errors, new, &path);
    container_users(&mut errors, new, &path);
    for (list, what) in [("podIPs", "status.podIPs"), ("hostIPs", "status.hostIPs")] {
        let ips: Vec<&str> = new.list(what).iter().map(|ip| ip.text("ip")).collect();
        for (i, text) in ips.iter().enumerate() {
            check::ip(&mut errors, text, &path.child(list).index(i));
        }
        let six = ips.iter().filter(|ip| ip.contains(':')).count();
        if ips.len() > 2 || (ips.len() == 2 && six != 1) {
            errors.invalid(
                &path.child(list),
                new.at(what).clone(),
                "may specify no more than one IP for each IP family",
            );
        }
    }
    if let Some(first) = new.list("status.hostIPs").first().map(|first| first.text("ip"))
        && first != new.text("status.hostIP")
    {
        errors.invalid(&path.child("hostIPs").index(0).child("ip"), first, "must be equal to `hostIP`");
    }
    health_of_resources(&mut errors, new, &path);
    errors
}

/// Validates the status of claims generated for a pod: for its named claims, or for extended resources backed by
/// devices.
fn claims_given(errors: &mut Errors, pod: &Value, path: &Path<'_>) {
    let list = path.child("resourceClaimStatuses");
    let statuses = pod.list("status.resourceClaimStatuses");
    for (i, status) in statuses.iter().enumerate() {
        let path = list.index(i);
        let name = status.text("name");
        if !pod.list("spec.resourceClaims").iter().any(|claim| claim.text("name") == name) {
            let why = "must match the name of an entry in `spec.resourceClaims`";
            errors.invalid(&path.child("name"), name, why);
        }
        if statuses[..i].iter().any(|before| before.text("name") == name) {
            errors.duplicate(&path.child("name"), name);
        }
        if status.has("resourceClaimName") {
            let claim = status.text("resourceClaimName");
            errors.invalid_each(&path.child("resourceClaimName"), claim, check::dns1123_subdomain(claim));
        }
    }
    let status = pod.at("status.extendedResourceClaimStatus");
    if status.is_null() {
        return;
    }
    let path = path.child("extendedResourceClaimStatus");
    let (mappings, list) = (status.list("requestMappings"), path.child("requestMappings"));
    if mappings.is_empty() {
        errors.required(&list, "at least one request mapping is required");
    }
    for (i, mapping) in mappings.iter().enumerate() {
        let at = list.index(i);
        let names = ["containerName", "resourceName", "requestName"].map(|name| mapping.text(name));
        let [container, resource, request] = names;
        let mut containers = pod.list("spec.containers").iter().chain(pod.list("spec.initContainers"));
        match containers.find(|c| c.text("name") == container) {
            None => errors.invalid(
                &at.child("containerName"),
                container,
                "must match the name of an entry in spec.initContainers.name or spec.containers.name",
            ),
            Some(found) if found.at("resources.requests").get_or_null(resource).is_null() => errors.invalid(
                &at.child("resourceName"),
                resource,
                "must match the extended resource name of an entry in spec.initContainers.resources.requests or \
                 spec.containers.resources.requests",
            ),
            Some(_) => {}
        }
        errors.invalid_each(&path.child("requestName"), request, check::dns1123_label(request));
        let same = |other: &Value| {
            ["containerName", "resourceName", "requestName"].map(|name| other.text(name)) == names
        };
        if mappings[..i].iter().any(same) {
            for (name, value) in
                [("containerName", container), ("resourceName", resource), ("requestName", request)]
            {
                errors.duplicate(&at.child(name), value);
            }
        }
    }
    let (claim, at) = (status.text("resourceClaimName"), path.child("resourceClaimName"));
    if claim.is_empty() {
        errors.required(&at, "");
    } else {
        errors.invalid_each(&at, claim, check::dns1123_subdomain(claim));
    }
}

/// Whether `name`, such as `claim:generated/request-0`, is a request of the claim that the scheduler made for an extended
/// resource of `container`.
fn is_of_extended_resource(name: &str, container: &Value, pod: &Value) -> bool {
    let status = pod.at("status.extendedResourceClaimStatus");
    status.list("requestMappings").iter().any(|mapping| {
        let requested = container.at("resources.requests").get_or_null(mapping.text("resourceName"));
        mapping.text("containerName") == container.text("name")
            && name == format!("claim:{}/{}", status.text("resourceClaimName"), mapping.text("requestName"))
            && quantity(requested).is_some_and(|amount| amount.sign() != 0)
    })
}

/// Validates the device health in container statuses.
fn health_of_resources(errors: &mut Errors, pod: &Value, path: &Path<'_>) {
    const MESSAGE_MAX_BYTES: usize = 256;
    for (statuses, containers) in
        [("containerStatuses", "spec.containers"), ("initContainerStatuses", "spec.initContainers")]
    {
        for (i, status) in pod.at("status").list(statuses).iter().enumerate() {
            let list = path.child(statuses);
            let path = list.index(i);
            let container = pod.list(containers).iter().find(|c| c.text("name") == status.text("name"));
            for (j, resource) in status.list("allocatedResourcesStatus").iter().enumerate() {
                let list = path.child("allocatedResourcesStatus");
                let path = list.index(j);
                let name = resource.text("name");
                if let Some(container) = container {
                    let of_claim = |claim: &Value| match claim.text("request") {
                        "" => format!("claim:{}", claim.text("name")) == name,
                        request => format!("claim:{}/{request}", claim.text("name")) == name,
                    };
                    let (known, why) = if name.starts_with("claim:") {
                        (
                            container.list("resources.claims").iter().any(of_claim)
                                || is_of_extended_resource(name, container, pod),
                            "must match one of the container's resource claims as \
                             'claim:<claimName>/<requestName>' when container.resources.claims[*].request is set or \
                             'claim:<claimName>' when it is empty",
                        )
                    } else {
                        let requested = container.at("resources.requests").get_or_null(name);
                        (!requested.is_null(), "must match one of the container's resource requests")
                    };
                    if !known {
                        errors.invalid(&path.child("name"), name, why);
                    }
                }
                let all = resource.list("resources");
                for (k, one) in all.iter().enumerate() {
                    let list = path.child("resources");
                    let path = list.index(k);
                    let health = one.text("health");
                    errors.one_of(&path.child("health"), health, &["Healthy", "Unhealthy", "Unknown"]);
                    if one.has("message") {
                        match one.text("message").len() {
                            0 => errors.required(&path.child("message"), "must be non-empty if specified"),
                            n if n > MESSAGE_MAX_BYTES => {
                                errors.too_long(&path.child("message"), MESSAGE_MAX_BYTES);
                            }
                            _ => {}
                        }
                    }
                    let id = one.text("resourceID");
                    if all[..k].iter().any(|before| before.text("resourceID") == id) {
                        errors.duplicate(&path.child("resourceID"), id);
                    }
                }
            }
        }
    }
    for (i, status) in pod.list("status.ephemeralContainerStatuses").iter().enumerate() {
        if status.has("allocatedResourcesStatus") {
            let list = path.child("ephemeralContainerStatuses");
            let path = list.index(i);
            errors.forbidden(
                &path.child("allocatedResourcesStatus"),
                "must not be specified in container status",
            );
        }
    }
}

/// A container that terminated permanently cannot leave that state.
fn resurrection(errors: &mut Errors, new: &Value, old: &Value, path: &Path<'_>) {
    let spec = old.at("spec");
    let containers = || spec.list("initContainers").iter().chain(spec.list("containers"));
    let all_restart = containers()
        .flat_map(|c| c.list("restartPolicyRules"))
        .any(|rule| rule.text("action") == "RestartAllContainers");
    let restarts = |name: &str, exit_code: i64| {
        let container = containers().find(|c| c.text("name") == name);
        let by_rule = container.into_iter().flat_map(|c| c.list("restartPolicyRules")).any(|rule| {
            let listed = rule.list("exitCodes.values").iter().any(|v| v.as_i64() == Some(exit_code));
            listed == (rule.text("exitCodes.operator") == "In")
        });
        let own = container.map_or("", |c| c.text("restartPolicy"));
        let policy = if own.is_empty() { spec.text("restartPolicy") } else { own };
        by_rule || policy == "Always" || (policy == "OnFailure" && exit_code != 0)
    };
    for (list, can_restart) in
        [("containerStatuses", true), ("initContainerStatuses", true), ("ephemeralContainerStatuses", false)]
    {
        for (i, before) in old.at("status").list(list).iter().enumerate() {
            let (ended, name) = (before.at("state.terminated"), before.text("name"));
            if ended.is_null() || can_restart && (all_restart || restarts(name, ended.int("exitCode"))) {
                continue;
            }
            let mut now = new.at("status").list(list).iter().filter(|s| s.text("name") == name);
            if now.any(|s| !s.has("state.terminated")) {
                errors.forbidden(
                    &path.child(list).index(i).child("state"),
                    "may not be transitioned to non-terminated state",
                );
            }
        }
    }
}

pub fn subresource(subresource: &str, new: &Value, old: &Value) -> Errors {
    match subresource {
        "ephemeralcontainers" => ephemeral_containers(new, old),
        "resize" => resize(new, old),
        _ => update(new, old),
    }
}

fn ephemeral_containers(new: &Value, old: &Value) -> Errors {
    let mut errors = metadata_and_spec(new);
    if old.at("metadata.annotations").get(MIRROR).is_some() {
        let mut errors = Errors::new();
        errors.forbidden(&Path::new(""), "static pods do not support ephemeral containers");
        return errors;
    }
    let spec = Path::new("spec");
    let path = spec.child("ephemeralContainers");
    for before in old.list("spec.ephemeralContainers") {
        let name = before.text("name");
        match new.list("spec.ephemeralContainers").iter().find(|c| c.text("name") == name) {
            None => errors
                .forbidden(&path, format!("existing ephemeral containers {name:?} may not be removed\n")),
            Some(now) if !equality::same(before, now) => errors.forbidden(
                &path,
                format!(
                    "existing ephemeral containers {name:?} may not be changed\n{}",
                    difference(before, now)
                ),
            ),
            Some(_) => {}
        }
    }
    errors
}

/// The kinds, of requests and limits, in which a container or a pod's spec has lost an entry.
fn removed_resources(now: &Value, before: &Value) -> Vec<&'static str> {
    let has_lost = |kind: &&str| {
        let after = now.at("resources").at(kind);
        before.at("resources").entries(kind).any(|(name, _)| after.get_or_null(name).is_null())
    };
    ["requests", "limits"].into_iter().filter(has_lost).collect()
}

/// Pod-level limits bound all containers, so a resize must not lift them.
fn resize_pod_level(errors: &mut Errors, now: &Value, before: &Value, path: &Path<'_>) {
    let (resources, removed) = (path.child("resources"), removed_resources(now, before));
    if !removed.is_empty() && !now.has("resources") {
        errors.forbidden(&resources, "pod-level resources cannot be removed");
        return;
    }
    for kind in removed {
        errors.forbidden(&resources.child(kind), format!("pod-level resource {kind} cannot be removed"));
    }
    let changes_others = |kind: &&str| {
        let (now, before) = (now.at("resources"), before.at("resources"));
        let mut names = now.entries(kind).chain(before.entries(kind)).map(|(name, _)| name.as_str());
        names.any(|name| {
            !matches!(name, "cpu" | "memory")
                && !same_quantity(now.at(kind).get_or_null(name), before.at(kind).get_or_null(name))
        })
    };
    if ["requests", "limits"].iter().any(changes_others) {
        errors.forbidden(path, "only cpu and memory resources are mutable at pod-level");
    }
}

/// Whether a resized spec has the same containers in the same order.
fn keeps_containers(errors: &mut Errors, new: &Value, old: &Value, path: &Path<'_>) -> bool {
    let mut keeps = true;
    for list in ["containers", "initContainers"] {
        let (now, before) = (new.list(list), old.list(list));
        if now.len() != before.len() {
            errors.forbidden(&path.child(list), format!("{list} may not be added or removed on resize"));
            keeps = false;
            continue;
        }
        for i in (0..now.len()).filter(|&i| now[i].text("name") != before[i].text("name")) {
            let why = format!("{list} may not be renamed or reordered on resize");
            errors.forbidden(&path.child(list).index(i).child("name"), why);
            keeps = false;
        }
    }
    keeps
}

/// A kubelet that can resize containers reports the resources of those that run. Until one runs, that is assumed.
fn node_can_resize(pod: &Value) -> bool {
    let running = pod.list("status.containerStatuses").iter().find(|status| status.has("state.running"));
    running.is_none_or(|status| status.has("resources"))
}

fn resize(new: &Value, old: &Value) -> Errors {
    let mut errors = metadata_and_spec(new);
    let path = Path::new("spec");
    let never = if old.at("metadata.annotations").get(MIRROR).is_some() {
        "static pods cannot be resized"
    } else if old.text("spec.os.name") == "windows" {
        "windows pods cannot be resized"
    } else {
        ""
    };
    if !never.is_empty() {
        // Upstream's format for an error without a field.
        errors.clear();
        errors.forbidden(&Path::new("[]"), never);
        return errors;
    }
    let was = old.text("status.qosClass");
    let class = super::qos_class(new);
    // v1.36 stored a pod with empty pod-level resources as BestEffort, whatever its containers request.
    if !was.is_empty() && class != was && class != super::qos_class(old) {
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.invalid(&path, new.text("status.qosClass"), why);
    }
    if !node_can_resize(old) {
        errors.forbidden(&path, "Pod running on node without support for resize");
    }
    if !keeps_containers(&mut errors, new.at("spec"), old.at("spec"), &path) {
        return errors;
    }
    for list in ["initContainers", "containers"] {
        let (now, before) = (new.at("spec").list(list), old.at("spec").list(list));
        for (i, (now, before)) in now.iter().zip(before).enumerate() {
            let holder = path.child(list);
            let item = holder.index(i);
            let path = item.child("resources");
            for kind in removed_resources(now, before) {
                errors.forbidden(&path.child(kind), format!("resource {kind} cannot be removed"));
            }
        }
    }
    let mut munged = new.at("spec").clone();
    let before = old.at("spec");
    resize_pod_level(&mut errors, &munged, before, &path);
    munged.copy_from(before, "resources");
    for list in ["containers", "initContainers"] {
        for (i, (container, was)) in munged.list_mut(list).zip(before.list(list)).enumerate() {
            for kind in ["requests", "limits"] {
                for name in ["cpu", "memory"] {
                    container.copy_from(was, &format!("resources.{kind}.{name}"));
                }
            }
            if equality::same(container, was) {
                continue;
            }
            if list == "containers" {
                errors.forbidden(&path, "only cpu and memory resources are mutable");
            } else {
                let holder = path.child(list);
                let why = "only cpu and memory resources for init or sidecar containers are mutable";
                errors.forbidden(&holder.index(i), why);
            }
        }
    }
    if errors.is_empty() && !equality::same(&munged, before) {
        errors.forbidden(&path, "only cpu and memory resources are mutable");
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_containers_reported_user_must_be_one_that_its_system_can_have() {
        for (os, user, want) in [
            ("linux", json!({"uid": u32::MAX, "gid": 0, "supplementalGroups": [1]}), 0),
            ("linux", json!({"uid": -1, "gid": u32::MAX, "supplementalGroups": [1, -1]}), 3),
            ("windows", json!({"uid": 0, "gid": 0}), 1),
        ] {
            let status = json!({"initContainerStatuses": [{"name": "c", "user": {"linux": user}}]});
            let mut errors = Errors::new();
            container_users(
                &mut errors,
                &json!({"spec": {"os": {"name": os}}, "status": status}),
                &Path::ROOT,
            );
            assert_eq!(errors.len(), want, "{os} {status}");
        }
    }

    #[test]
    fn the_node_affinity_of_a_gated_pod_can_only_be_narrowed() {
        let spec = |keys: &[&str]| {
            let expressions: Vec<Value> =
                keys.iter().map(|key| json!({"key": key, "operator": "Exists"})).collect();
            let required = json!({"nodeSelectorTerms": [{"matchExpressions": expressions}]});
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
        };
        for (before, now, accepted) in
            [(&["a"][..], &["a", "b"][..], true), (&["a"], &["b"], false), (&[], &["a"], false)]
        {
            let mut errors = Errors::new();
            gated_update(&mut errors, &mut spec(now), &spec(before), &Path::ROOT);
            assert_eq!(errors.is_empty(), accepted, "{before:?} {now:?}");
        }
    }

    #[test]
    fn a_resize_is_refused_for_each_container_that_it_moves() {
        let spec = |a: &str, b: &str, init: &str| json!({"containers": [{"name": a}, {"name": b}], "initContainers": [{"name": init}]});
        for (new, want) in [(spec("a", "b", "i"), 0), (spec("b", "a", "i"), 2), (spec("b", "a", "j"), 3)] {
            let mut errors = Errors::new();
            let keeps = keeps_containers(&mut errors, &new, &spec("a", "b", "i"), &Path::ROOT);
            assert_eq!((keeps, errors.len()), (want == 0, want), "{new}");
        }
    }

    #[test]
    fn a_resize_is_refused_if_the_kubelet_reports_no_resources_of_a_running_container() {
        let waiting = json!({"state": {"waiting": {}}});
        let running = json!({"state": {"running": {}}});
        let reported = json!({"state": {"running": {}}, "resources": {}});

        for (statuses, is_refused) in [
            (json!([]), false),
            (json!([waiting]), false),
            (json!([waiting, reported]), false),
            (json!([waiting, running]), true),
        ] {
            let pod =
                json!({"spec": {"containers": [{"name": "a"}]}, "status": {"containerStatuses": statuses}});

            let errors = format!("{:?}", resize(&pod, &pod));

            assert_eq!(errors.contains("without support for resize"), is_refused, "{statuses}");
        }
    }

    #[test]
    fn only_a_container_that_restarts_can_leave_the_terminated_state() {
        for (list, name, policy, exit_code, accepted) in [
            ("containerStatuses", "main", "Never", 1, false),
            ("containerStatuses", "main", "Always", 0, true),
            ("initContainerStatuses", "init", "Never", 1, false),
            ("initContainerStatuses", "init", "OnFailure", 0, false),
            ("initContainerStatuses", "init", "OnFailure", 1, true),
            ("initContainerStatuses", "init", "Always", 0, true),
            ("initContainerStatuses", "sidecar", "Never", 0, true),
            ("ephemeralContainerStatuses", "debug", "Always", 1, false),
        ] {
            let spec = json!({"restartPolicy": policy, "containers": [{"name": "main"}],
                "initContainers": [{"name": "init"}, {"name": "sidecar", "restartPolicy": "Always"}]});
            let pod =
                |state: Value| json!({"spec": spec, "status": {list: [{"name": name, "state": state}]}});
            let (new, old) =
                (pod(json!({"running": {}})), pod(json!({"terminated": {"exitCode": exit_code}})));
            let mut errors = Errors::new();
            resurrection(&mut errors, &new, &old, &Path::ROOT);
            assert_eq!(errors.is_empty(), accepted, "{name} {policy} {exit_code}");
        }
    }

    #[test]
    fn a_container_may_report_health_under_the_claim_for_its_own_extended_resource() {
        for (name, owner, amount, is_accepted) in [
            ("claim:made/first", "c", "1", true),
            ("claim:made/second", "c", "1", false),
            ("claim:other/first", "c", "1", false),
            ("claim:made/first", "neighbour", "1", false),
            ("claim:made/first", "c", "0", false),
        ] {
            let mapping =
                json!({"containerName": owner, "resourceName": "example.com/gpu", "requestName": "first"});
            let pod = json!({
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": amount}}}]},
                "status": {"extendedResourceClaimStatus": {"resourceClaimName": "made", "requestMappings": [mapping]},
                    "containerStatuses": [{"name": "c", "allocatedResourcesStatus": [{"name": name}]}]}});

            let mut errors = Errors::new();
            health_of_resources(&mut errors, &pod, &Path::ROOT);

            assert_eq!(errors.is_empty(), is_accepted, "{name} {owner} {amount}");
        }
    }
}
