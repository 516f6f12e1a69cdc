//! Builds the advice and warnings about `--claim OLD=NEW`, which restores a saved claim into a claim of another name,
//! and about `--bind-mount OLD=NEW`. The functions here do no I/O.

use std::collections::BTreeSet;

use recovery::claims::needed_claims;
use recovery::object::{Id, SECRET};
use recovery::references::references;
use recovery::typed::Claim;
use serde_json::Value;
use terminal::command;

use super::request::ChosenFiles;

/// Returns a sentence that suggests `--claim OLD=NEW`, to give one of the `live` claims the files of one of the `saved`
/// claims. `None` if either list is empty.
pub fn advise(saved: &[&str], live: &[&str]) -> Option<String> {
    let (old, new) = match (saved, live) {
        ([], _) | (_, []) => return None,
        ([old], [new]) => {
            let flag = command!("--claim", format!("{old}={new}"));
            return Some(format!("To give the claim {new} the saved files of {old}, use {flag}"));
        }
        _ => (terminal::names(saved), terminal::names(live)),
    };
    Some(format!(
        "To restore a claim into one of another name, use --claim OLD=NEW. OLD can be {old}. NEW can be {new}"
    ))
}

/// Returns a sentence that suggests `--bind-mount OLD=NEW`, to give one of the `live` host paths the files of one of the
/// `saved` paths. `None` if either list is empty.
pub fn advise_on_paths(saved: &[&str], live: &[&str]) -> Option<String> {
    match (saved, live) {
        ([], _) | (_, []) => None,
        ([old], [new]) => {
            let flag = command!("--bind-mount", format!("{old}={new}"));
            Some(format!("To give {new} the saved files of {old}, use {flag}"))
        }
        _ => Some(format!(
            "To restore a directory that has moved, use --bind-mount OLD=NEW. OLD can be {}. NEW can be {}",
            terminal::names(saved),
            terminal::names(live)
        )),
    }
}

/// The error message for a `claim` that does not exist, and was to get the files of the claim `saved`. `live` has the
/// cluster's claims, from which the message suggests other targets.
pub fn explain_absence(namespace: &str, saved: &str, claim: &str, live: &[Claim]) -> String {
    let others: Vec<&str> =
        live.iter().filter(|other| other.namespace() == namespace).map(Claim::name).collect();
    let remedy = match saved == claim {
        true => "Restore it with isopod undo, or leave out --claim, or add --to-dir",
        false => "Deploy its application first",
    };
    let advice = advise(&[saved], &others).map(|advice| format!("\n{advice}"));
    format!("there is no claim {namespace}/{claim}. {remedy}{}", advice.unwrap_or_default())
}

/// Returns a warning for each claim that gets another claim's files, if the `saved` workloads of those files read
/// Secrets that the claim's `live` workloads do not read. A database accepts only the passwords that are in its files.
///
/// `remedy` builds the command that restores the Secrets, given a value for `--values-of`.
pub fn warn_of_passwords(
    chosen: &ChosenFiles,
    saved: &[Value],
    live: &[Value],
    remedy: impl Fn(String) -> String,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (claim, old) in &chosen.saved_names {
        let before = secrets_used_with(old, saved);
        let now = secrets_used_with(claim, live);
        let old_secrets: Vec<&String> = before.difference(&now).collect();
        let new_secrets: Vec<&String> = now.difference(&before).collect();
        if old_secrets.is_empty() {
            continue;
        }

        let pair = match (&old_secrets[..], &new_secrets[..]) {
            ([old], [new]) => format!("{old}={new}"),
            _ => "secret/OLD=secret/NEW".to_owned(),
        };
        warnings.push(format!(
            "the files of {old} were used with the passwords in {}. If the workloads of {claim} need the same, run \
             afterwards: {}",
            terminal::names(&old_secrets),
            remedy(pair)
        ));
    }
    warnings
}

/// The Secrets, such as `secret/db`, that are read by the `workloads` that mount `claim`.
fn secrets_used_with(claim: &str, workloads: &[Value]) -> BTreeSet<String> {
    let users =
        workloads.iter().filter(|user| needed_claims(user).iter().any(|needed| needed.id.name == claim));
    let is_secret = |id: &Id| (id.group.as_str(), id.kind.as_str()) == SECRET;

    users
        .flat_map(references)
        .map(|reference| reference.id)
        .filter(is_secret)
        .map(|id| id.to_string())
        .collect()
}

#[cfg(test)]
mod tests {
    use recovery::testing::typed;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_that_is_gone_leads_to_the_claims_of_its_namespace() {
        let claim =
            |namespace: &str, name: &str| typed(json!({"metadata": {"namespace": namespace, "name": name}}));
        let live = [claim("work", "mail"), claim("home", "new"), claim("home", "photos")];

        assert!(!explain_absence("home", "old", "old", &live[..1]).contains('='));
        assert!(explain_absence("home", "old", "old", &live[..2]).ends_with("--claim old=new"));
        assert!(explain_absence("home", "old", "old", &live).contains("--claim OLD=NEW"));
    }

    #[test]
    fn files_that_go_to_another_claim_lead_to_the_command_for_their_passwords() {
        let pod = |name: &str| {
            json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"envFrom": [{"secretRef": {"name": name}}]}],
                "volumes": [{"persistentVolumeClaim": {"claimName": name}}]}})
        };
        let chosen =
            ChosenFiles { saved_names: [("new".into(), "old".into())].into(), ..ChosenFiles::default() };
        let saved = [pod("old"), pod("other")];

        let warnings = warn_of_passwords(&chosen, &saved, &[pod("new"), pod("other")], |pair| pair).concat();
        assert!(warnings.ends_with(": secret/old=secret/new") && !warnings.contains("other"), "{warnings}");

        let without_pods = warn_of_passwords(&chosen, &saved, &[], |pair| pair).concat();
        assert!(without_pods.ends_with(": secret/OLD=secret/NEW"), "{without_pods}");
    }
}
