//! Roles and bindings that do not grant what they seem to.

use serde_json::Value;

use crate::answer::{Object, Step};
use crate::chain::{Chain, broken};
use crate::facts::{Facts, Flow, Optional};
use crate::json::{Json, Read};
use crate::kinds::{CLUSTER_ROLE, CLUSTER_ROLE_BINDING, Kind, ROLE, ROLE_BINDING, SERVICE_ACCOUNT};
use crate::words::{is_similar, list};

/// A request to the API server. The namespace and the name may be empty.
pub struct Access {
    pub verb: String,
    pub group: String,
    pub resource: String,
    pub namespace: String,
    pub name: String,
}

fn bindings<'a>(facts: &'a Facts, account: &Object) -> Flow<Vec<&'a Value>> {
    let own = facts.list_widely(ROLE_BINDING, account.namespace.as_deref().unwrap_or_default())?;
    Ok(own.iter().chain(facts.list(CLUSTER_ROLE_BINDING, "")?).collect())
}

fn accounts(binding: &Value) -> Vec<Object> {
    let subjects = binding.list("subjects").iter().filter(|subject| subject["kind"] == SERVICE_ACCOUNT.name);
    let account = |subject: &Value| {
        Object::new(
            SERVICE_ACCOUNT.name,
            subject["namespace"].as_str().or(Some(binding.namespace())),
            subject.text("name"),
        )
    };
    subjects.map(account).collect()
}

fn binds(binding: &Value, account: &Object) -> bool {
    let namespace = account.namespace.as_deref().unwrap_or_default();
    let names = [
        format!("system:serviceaccount:{namespace}:{}", account.name),
        format!("system:serviceaccounts:{namespace}"),
        "system:serviceaccounts".to_owned(),
        "system:authenticated".to_owned(),
    ];
    accounts(binding).contains(account)
        || binding
            .list("subjects")
            .iter()
            .any(|subject| names.iter().any(|name| name == subject.text("name")))
}

fn role_of<'a>(facts: &'a Facts, binding: &Value) -> Flow<Option<&'a Value>> {
    match binding.text("roleRef.kind") {
        "Role" => facts.get(ROLE, binding.namespace(), binding.text("roleRef.name")),
        _ => facts.get(CLUSTER_ROLE, "", binding.text("roleRef.name")),
    }
}

/// The fields of a rule that keep it from granting a request.
fn obstacles(rule: &Value, access: &Access) -> Vec<String> {
    let fields = [
        ("verbs", &access.verb),
        ("apiGroups", &access.group),
        ("resources", &access.resource),
        ("resourceNames", &access.name),
    ];
    let lacking = fields.into_iter().filter(|(field, wanted)| {
        let values = rule.texts(field);
        match *field {
            "resourceNames" => !values.is_empty() && !values.contains(&wanted.as_str()),
            _ => !values.iter().any(|value| {
                *value == wanted.as_str() || value.strip_prefix('*').is_some_and(|end| wanted.ends_with(end))
            }),
        }
    });
    lacking.map(|(field, _)| format!("{field} {:?}", rule.texts(field))).collect()
}

/// The step for a request that no role grants to an account, with the bindings that nearly do.
pub fn denial(facts: &Facts, account: &Object, access: &Access) -> Flow<Option<Step>> {
    let mut near: Vec<String> = flaws_of_account(facts, account)?.into_iter().map(|step| step.text).collect();
    for binding in bindings(facts, account)? {
        let is_bound = binds(binding, account);
        let is_beside = account.namespace.as_deref() == Some(binding.namespace())
            || accounts(binding)
                .iter()
                .any(|other| other.namespace == account.namespace || other.name == account.name);
        if !is_bound && !is_beside {
            continue;
        }

        let Some(role) = role_of(facts, binding)? else { continue };
        let is_in_scope = binding.namespace().is_empty() || binding.namespace() == access.namespace;
        let nearest = role.list("rules").iter().map(|rule| obstacles(rule, access)).min_by_key(Vec::len);
        match nearest.as_deref() {
            Some([]) if is_bound && is_in_scope => return Ok(None),
            Some([]) if is_bound => near.push(format!(
                "{} grants it only within namespace {}.",
                binding.id(),
                binding.namespace()
            )),
            Some([]) if is_in_scope => near.push(format!(
                "{} grants it to {}, which is not the pod's serviceAccountName.",
                binding.id(),
                subjects(binding)
            )),
            Some([field]) if is_bound && is_beside => {
                near.push(format!("The nearest rule of {} has only the {field}.", role.id()))
            }
            _ => {}
        }
    }

    let (scope, kind) = match access.namespace.as_str() {
        "" => ("cluster-wide".to_owned(), CLUSTER_ROLE_BINDING.name),
        namespace => (format!("in namespace {namespace}"), ROLE_BINDING.name),
    };
    let text = format!(
        "No role lets {account} {} {} of API group {:?} {scope}.",
        access.verb, access.resource, access.group
    );
    Ok(Some(
        broken("forbidden", account.clone(), text)
            .with(near)
            .fix(format!("Grant it to the pod's account with a role and a {kind}.")),
    ))
}

fn subjects(binding: &Value) -> String {
    let others = binding.list("subjects").iter().filter(|subject| subject["kind"] != SERVICE_ACCOUNT.name);
    let others = others.map(|subject| format!("{} {}", subject.text("kind"), subject.text("name")));
    list(accounts(binding).iter().map(Object::to_string).chain(others))
}

/// A built-in resource that a role names, but only in a way that matches no request.
fn flaw_of_role(role: &Value) -> Option<Step> {
    let rules = role.list("rules");
    let covers = |kind: &Kind<'_>| {
        let served = || apimachinery::resources::all().iter().filter(|info| info.resource == kind.plural);
        let has_group = |rule: &Value| {
            rule.texts("apiGroups")
                .iter()
                .any(|group| *group == "*" || served().any(|info| info.group == *group))
        };
        rules.iter().any(|rule| rule.texts("resources").contains(&kind.plural) && has_group(rule))
    };
    // A group with a dot may be a custom one, with resources of any name.
    let mut builtin =
        rules.iter().filter(|rule| rule.texts("apiGroups").iter().all(|group| !group.contains(['.', '*'])));
    builtin.find_map(|rule| {
        rule.texts("resources").into_iter().find_map(|name| {
            let kind = Kind::builtin(|info| {
                name.eq_ignore_ascii_case(info.resource) || name.eq_ignore_ascii_case(info.kind)
            })
            .filter(|kind| !covers(kind))?;
            let text = format!(
                "{} names {name} in the apiGroups {:?}, which grants nothing.",
                role.id(),
                rule.texts("apiGroups")
            );
            Some(
                broken("role-rule", role.id(), text)
                    .fix(format!("The resource is {}, in the API group {:?}.", kind.plural, kind.group)),
            )
        })
    })
}

fn flaw_of_binding(facts: &Facts, binding: &Value) -> Flow<Option<Step>> {
    let id = binding.id();
    let Some(role) = role_of(facts, binding)? else {
        let text = format!(
            "{id} refers to {} {}, which does not exist.",
            binding.text("roleRef.kind"),
            binding.text("roleRef.name")
        );
        return Ok(Some(
            broken("missing-role", id, text)
                .fix("Create the role, or create the binding again with the right roleRef. If the role was removed on purpose, delete the binding."),
        ));
    };

    let mut missing = vec![];
    for account in accounts(binding) {
        if let Some(None) = facts
            .get(SERVICE_ACCOUNT, account.namespace.as_deref().unwrap_or_default(), &account.name)
            .optional()?
        {
            missing.push(account);
        }
    }
    if !missing.is_empty() && missing.len() == binding.list("subjects").len() {
        let text = format!("{id} is for {}, which does not exist.", list(missing));
        return Ok(Some(broken("binding-subject", id, text).fix("Correct the subject's name or namespace. If the subject was removed on purpose, delete the binding.")));
    }
    Ok(flaw_of_role(role))
}

/// The flaws of an account's bindings. If it has none, of those that seem to be meant for it.
pub fn flaws_of_account(facts: &Facts, account: &Object) -> Flow<Vec<Step>> {
    let all = bindings(facts, account)?;
    let is_bound = all.iter().any(|binding| accounts(binding).contains(account));
    let mut flaws = vec![];
    for binding in all {
        let named = accounts(binding);
        let is_near = |other: &Object| {
            (binding.namespace().is_empty() || account.namespace.as_deref() == Some(binding.namespace()))
                && (other.name == account.name
                    || other.namespace == account.namespace && is_similar(&other.name, &account.name))
        };
        if named.contains(account) {
            flaws.extend(flaw_of_binding(facts, binding)?);
        } else if !is_bound && named.iter().any(is_near) {
            flaws.extend(
                flaw_of_binding(facts, binding)?.filter(|step| step.cause == Some("binding-subject")),
            );
        }
    }
    Ok(flaws)
}

/// Checks a role, a binding or a ServiceAccount.
pub fn check(chain: &mut Chain<'_>, object: &Value) -> Flow {
    let facts = chain.facts;
    let id = object.id();
    let (flaw, text) = match object.kind() {
        "ServiceAccount" => {
            let own = bindings(facts, &id)?.into_iter().filter(|binding| accounts(binding).contains(&id));
            (
                flaws_of_account(facts, &id)?.pop(),
                format!("The bindings of {id}: {}", list(own.map(|binding| binding.id()))),
            )
        }
        "Role" | "ClusterRole" => (flaw_of_role(object), format!("{id} misspells no built-in resource")),
        _ => (
            flaw_of_binding(facts, object)?,
            format!("{id} grants {} to {}", object.text("roleRef.name"), subjects(object)),
        ),
    };
    flaw.map_or(Ok(()), Step::end)?;
    chain.skip(id, format!("{text}. Whether that is enough depends on the requests"));
    Ok(())
}
