//! Keeps the restore of a namespace or an application from giving back access that somebody has taken away.
//!
//! Deleting a RoleBinding is how access is revoked. So a missing binding returns only if it went together with its
//! namespace or its service accounts, or if the user asks for it with `--role-bindings`.

use anyhow::Result;
use history::{Category, Query};
use journal::Journal;
use k8s_openapi::api::core::v1::ServiceAccount;
use k8s_openapi::api::rbac::v1::{RoleBinding, Subject};
use recovery::object::{Id, name, namespace};
use recovery::typed::Lossless;
use recovery::wait::Wait;
use serde_json::Value;

use super::source::Restore;

/// What has become of a saved RoleBinding in its original namespace.
enum Fate {
    /// It exists, or the cluster has deleted it with its namespace or its owner. The value is its last state.
    NotRevoked(Value),
    /// Somebody has deleted it, or the history does not tell.
    MayBeRevoked,
}

/// Removes the RoleBindings that may have been revoked from the saved `objects` of one namespace, and gives the others
/// the role and the subjects that they had last. Returns a note for each removed binding.
pub fn omit_revoked(restore: &Restore<'_>, objects: &mut Vec<Value>) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    if restore.request.role_bindings {
        return Ok(notes);
    }

    for object in std::mem::take(objects) {
        let Some(binding) = Lossless::<RoleBinding>::of(&object)? else {
            objects.push(object);
            continue;
        };

        match find_fate(restore, &object)? {
            Fate::NotRevoked(last) => objects.push(with_grant_of(object, &last)),
            Fate::MayBeRevoked if is_only_for(&binding, &returning_accounts(restore, &binding)?) => {
                objects.push(object)
            }
            Fate::MayBeRevoked => notes.push(describe_omitted(&binding)),
        }
    }
    Ok(notes)
}

/// The `saved` binding, with the access that its `last` state gives. A binding gets a lesser role by being created again
/// under its name.
fn with_grant_of(mut saved: Value, last: &Value) -> Value {
    for field in ["roleRef", "subjects"] {
        saved[field] = last[field].clone();
    }
    saved
}

fn find_fate(restore: &Restore<'_>, saved: &Value) -> Result<Fate> {
    if let Some(live) = restore.api.live(saved).wait()? {
        return Ok(Fate::NotRevoked(live));
    }

    let query = Query {
        only: vec![Category::Deletions],
        since: Some(restore.source.backup.began),
        limit: 1,
        with_objects: true,
        ..Query::object("rolebindings.rbac.authorization.k8s.io", namespace(saved), name(saved))
    };
    // The history may be turned off.
    let page = history::Client::new(restore.api.kube().clone()).page(&query).wait();
    let page = page.inspect_err(|error| tracing::debug!(%error, "cannot read a role binding's history"));

    let deletion = page.ok().and_then(|page| page.entries.into_iter().next());
    let last = deletion.filter(history::Entry::is_automatic).and_then(|deletion| deletion.before);
    Ok(last.map_or(Fate::MayBeRevoked, Fate::NotRevoked))
}

/// The names of the binding's service accounts that return with this restore, so that nobody has their access now.
fn returning_accounts(restore: &Restore<'_>, binding: &Lossless<RoleBinding>) -> Result<Vec<String>> {
    let Restore { api, source, .. } = *restore;
    let scope = binding.namespace();
    let saved = Lossless::<ServiceAccount>::among(&source.objects_of(scope)?)?;

    let journal = Journal::load(api)?;
    let backup = Some(source.backup.name.as_str());
    let is_repeated = journal.entries().any(|entry| entry.is_open() && entry.backup() == backup)
        || journal.steps().any(|step| !step.is_finished() && step.source_backup() == backup);

    let mut names = Vec::new();
    for account in
        saved.iter().filter(|account| subjects(binding).any(|subject| subject.name == account.name()))
    {
        let live: Option<Lossless<ServiceAccount>> = api.find_object(Some(scope), account.name()).wait()?;
        // An interrupted attempt may have created the account, and not yet its binding.
        if live.is_none_or(|live| is_repeated && live.uid() != account.uid()) {
            names.push(account.name().to_owned());
        }
    }
    Ok(names)
}

fn subjects(binding: &Lossless<RoleBinding>) -> impl Iterator<Item = &Subject> {
    binding.subjects.iter().flatten()
}

/// Whether the binding has no other subjects than these service `accounts` of its own namespace.
fn is_only_for(binding: &Lossless<RoleBinding>, accounts: &[String]) -> bool {
    subjects(binding).all(|subject| {
        let is_own = subject.namespace.as_deref().is_none_or(|scope| scope == binding.namespace());
        subject.kind == "ServiceAccount" && is_own && accounts.contains(&subject.name)
    })
}

fn describe_omitted(binding: &Lossless<RoleBinding>) -> String {
    let names: Vec<&str> = subjects(binding).map(|subject| subject.name.as_str()).collect();
    format!(
        "{} is left out, because it may have been deleted on purpose. To give the role {} to {} again, add \
         --role-bindings",
        Id::of(binding.json()),
        binding.role_ref.name,
        names.join(", "),
    )
}

#[cfg(test)]
mod tests {
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_deleted_binding_returns_only_for_service_accounts_that_return_with_it() {
        let returning = json!({"kind": "ServiceAccount", "name": "app", "namespace": "shop"});
        for (other, returns) in [
            (json!({"kind": "ServiceAccount", "name": "app"}), true),
            (json!({"kind": "ServiceAccount", "name": "deployer", "namespace": "shop"}), false),
            (json!({"kind": "ServiceAccount", "name": "app", "namespace": "ci"}), false),
            (json!({"kind": "User", "name": "app"}), false),
        ] {
            let binding = typed(json!({"metadata": {"namespace": "shop"}, "subjects": [returning, other]}));
            assert_eq!(is_only_for(&binding, &["app".to_owned()]), returns, "{other}");
        }
    }

    #[test]
    fn a_binding_that_was_given_a_lesser_role_does_not_return_with_the_saved_role() {
        let binding =
            |role: &str, user: &str| json!({"roleRef": {"name": role}, "subjects": [{"name": user}]});
        assert_eq!(with_grant_of(binding("admin", "ann"), &binding("view", "bob")), binding("view", "bob"));
    }
}
