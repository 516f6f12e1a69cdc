//! Plans which Secrets and ConfigMaps are restored together with a namespace's files. The rule itself is in
//! [`recovery::values`].

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use application::advice;
use recovery::object::Id;
use recovery::typed::Pod;
use recovery::values::{Live, Returning, has_values};
use serde_json::Value;
use terminal::{CommandLine, command};

use super::Plan;
use super::occupant::Verdict;
use crate::restore::request::{Request, saved_and_target};

const VALUE_FIELDS: [&str; 2] = ["data", "binaryData"];

fn claim_id((scope, name): (&str, &str)) -> Id {
    Id::new(("", "PersistentVolumeClaim"), scope, name)
}

/// Returns the object `present` with the values that another object, `saved`, has under the same keys. The other keys
/// of `present` stay, because its readers need them.
fn with_values_of(saved: &Value, present: &Value) -> Result<Value> {
    let (from, to) = (Id::of(saved), Id::of(present));
    ensure!(from.kind == to.kind, "{to} cannot get the values of {from}, which is of another kind");

    let mut changed = present.clone();
    let mut has_common_key = false;
    for field in VALUE_FIELDS {
        for (key, value) in changed.get_mut(field).and_then(Value::as_object_mut).into_iter().flatten() {
            if let Some(earlier) = saved[field].get(key) {
                value.clone_from(earlier);
                has_common_key = true;
            }
        }
    }

    ensure!(has_common_key, "{to} cannot get the values of {from}, because they have no key in common");
    Ok(changed)
}

/// The keys of `saved` that `present` lacks. [`with_values_of`] does not copy their values.
fn uncopied_keys<'a>(saved: &'a Value, present: &Value) -> Vec<&'a String> {
    let mut uncopied = Vec::new();
    for field in VALUE_FIELDS {
        let keys = saved[field].as_object().into_iter().flat_map(|values| values.keys());
        uncopied.extend(keys.filter(|key| present[field].get(key.as_str()).is_none()));
    }
    uncopied
}

impl Plan {
    /// Makes the plan for `--values-of`, which restores only the values of the Secrets and ConfigMaps in `names`.
    pub fn of_values(saved: &[Value], live: &Live, names: &[String]) -> Result<Plan> {
        let mut plan = Plan::default();
        let mut sources = BTreeMap::new();
        for name in names {
            let (wanted, target) = saved_and_target(name);
            let first = *sources.entry(target).or_insert(wanted);
            ensure!(
                first == wanted,
                "{target} cannot get the values of both {first} and {wanted}. Run the command once for each"
            );

            let object =
                saved.iter().find(|object| has_values(object) && Id::of(object).to_string() == wanted);
            let object = object.with_context(|| {
                format!("the backup has no values of {wanted}. Name a secret/NAME or a configmap/NAME")
            })?;
            let present = live.objects.iter().find(|present| Id::of(present).to_string() == target);

            if wanted == target {
                let present = present
                    .with_context(|| format!("there is no {wanted}. To create it, leave out --values-of"))?;
                plan.values.replace(object, present, live);
            } else {
                let present =
                    present.with_context(|| format!("there is no {target}. Deploy its application first"))?;
                plan.copy_values(object, present, live)?;
            }
        }

        plan.warnings.append(&mut plan.values.warnings);
        Ok(plan)
    }

    /// Plans to give `present` the values of another object, `saved`. Unless an earlier command has replaced its
    /// values, fails if the shared keys already have equal values while `saved` has keys that `present` lacks, because
    /// the password may be under one of those keys.
    fn copy_values(&mut self, saved: &Value, present: &Value, live: &Live) -> Result<()> {
        self.values.replace(&with_values_of(saved, present)?, present, live);
        let uncopied = uncopied_keys(saved, present);
        if uncopied.is_empty() {
            return Ok(());
        }

        let (from, to) = (Id::of(saved), Id::of(present));
        let keys = terminal::names(uncopied);
        // A repeated command finds its work done, and may still have to close its entry in the journal.
        let was_replaced = live.copies_of(&to).next().is_some();
        ensure!(
            self.values.replaces(&to) || was_replaced,
            "nothing was changed: the keys that {from} and {to} share have equal values, and {to} lacks these keys: \
             {keys}. If it needs one of those values, add that key to it, and repeat the command"
        );
        self.warnings.push(format!("these keys of {from} are not copied, because {to} lacks them: {keys}"));
        Ok(())
    }

    /// Adds to the plan the Secrets and ConfigMaps that must be restored together with its files, and the pods to
    /// restart. `pods` are the saved pods, which also show what an operator's workloads read.
    pub fn add_values(&mut self, pods: &[Pod], live: &Live, backup: &str, request: &Request) {
        let saved = Vec::from_iter(self.objects.iter().chain(pods.iter().map(Pod::json)).cloned());
        let files = self.returning();
        self.values.compare(&saved, live, &files, |object| {
            request.restore_of_values(backup, &[Id::of(object).to_string()])
        });

        for object in self.objects.iter().filter(|object| self.created.contains(&Id::of(object))) {
            self.values.refresh(object, None, live);
        }
        self.warnings.append(&mut self.values.warnings);

        if self.values.replaces_those_of_a_project() {
            self.next_step = self.advise_on_project_files(backup, request);
        }
    }

    /// Returns advice with the command that restores a Compose project's own files, such as `.env`, if the plan leaves
    /// such files in place that may have other values than the saved files. Otherwise `None`.
    fn advise_on_project_files(&self, backup: &str, request: &Request) -> Option<String> {
        let kept = self.kept.iter().filter(|(_, verdict)| *verdict != Verdict::Equivalent);
        let staying = kept.map(|(host, _)| host).chain(&self.blocked);
        let paths = staying.map(|host| &host.path).filter(|path| self.project_files.contains(*path));
        let flags = CommandLine::flags("--bind-mount", paths);

        let scope = request.namespace.as_deref().filter(|_| !flags.is_empty())?;
        let command = advice::isopod(command!("backup restore", backup, "-n", scope, ..flags));
        Some(format!(
            "the backup has the project's files with the earlier values. To get them, run: {command}"
        ))
    }

    /// Makes a further plan that restores the Secrets and ConfigMaps for `claims` (namespace and name), whose CSI or
    /// NFS volumes have turned out to need the saved files once they were mounted. The further plan repeats no warning
    /// of this plan.
    pub fn for_values_of_claims(&self, claims: &[(&str, &str)], live: &Live) -> Plan {
        let saved = self
            .objects
            .iter()
            .chain(self.pods.iter().map(Pod::json))
            .filter(|object| !self.values.replaces(&Id::of(object)));
        let files =
            Returning { claims: claims.iter().copied().map(claim_id).collect(), ..Returning::default() };

        let mut addition = Plan::default();
        addition.values.compare(&Vec::from_iter(saved.cloned()), live, &files, |_| String::new());
        addition
    }

    /// The claims and host paths that this plan gives the saved files, so that their Secrets can be restored with them.
    /// The claims of `lost_volumes` are not included.
    pub fn returning(&self) -> Returning {
        let created = self.new_volumes.iter().map(|transfer| transfer.volume.claim());
        let refilled = self.refills.iter().map(|(_, volume)| volume.claim());
        let mounted =
            self.mounted.iter().filter(|claim| claim.is_held || claim.is_replaced).map(|claim| claim.key());
        let claims = created.chain(refilled).chain(mounted);

        Returning {
            claims: claims.map(claim_id).collect(),
            host_paths: self.paths.iter().map(|(_, host)| host.path.clone()).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use recovery::testing::typed;

    fn secret(name: &str, data: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Secret", "data": data, "metadata": {"namespace": "shop", "name": name}})
    }

    #[test]
    fn the_advice_on_a_projects_values_names_each_of_its_files_that_may_differ() {
        let host = |path: &str| recovery::roots::HostPath { node: "one".into(), path: path.into() };
        let plan = Plan {
            project_files: ["/b/compose.yaml", "/b/.env", "/b/db.env"].map(String::from).into(),
            kept: vec![
                (host("/b/compose.yaml"), Verdict::Equivalent),
                (host("/b/.env"), Verdict::Same),
                (host("/b/html"), Verdict::Same),
            ],
            blocked: [host("/b/db.env")].into(),
            ..Plan::default()
        };

        let request = Request { namespace: Some("blog".into()), ..Request::default() };
        let advice = plan.advise_on_project_files("7", &request).unwrap();
        assert!(
            advice.ends_with("restore 7 -n blog --bind-mount /b/.env --bind-mount /b/db.env"),
            "{advice}"
        );
    }

    #[test]
    fn a_secret_of_another_name_gets_the_saved_values_of_its_own_keys() {
        let saved = secret("old", json!({"password": "a", "unused": "b"}));
        let present = secret("new", json!({"password": "c", "metrics": "d"}));

        let changed = with_values_of(&saved, &present).unwrap();
        assert_eq!(changed, secret("new", json!({"password": "a", "metrics": "d"})));

        let live = Live { objects: vec![present, secret("tls", json!({"key": "e"}))], ..Live::default() };
        let plan = |flag: &str| Plan::of_values(std::slice::from_ref(&saved), &live, &[flag.to_owned()]);
        assert!(plan("secret/old=secret/new").unwrap().values.replaces(&Id::of(&changed)));
        for refused in ["secret/old=secret/tls", "secret/old=secret/absent", "secret/new=secret/old"] {
            assert!(plan(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_recreated_secret_returns_once_its_mounted_volume_has_got_the_saved_files() {
        let secret = |value: &str| {
            json!({"apiVersion": "v1", "kind": "Secret", "data": {"password": value},
                "metadata": {"namespace": "shop", "name": "db", "uid": value}})
        };
        let pods =
            [json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop", "name": "db"},
            "spec": {"containers": [{"envFrom": [{"secretRef": {"name": "db"}}]}],
                "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}})]
            .map(typed);
        let plan = Plan { objects: vec![secret("old")], pods: pods.into(), ..Plan::default() };
        let live = Live { objects: vec![secret("new")], ..Live::default() };

        for (written, replaced) in [("data", 1), ("other", 0)] {
            assert_eq!(plan.for_values_of_claims(&[("shop", written)], &live).values.replaced(), replaced);
        }
    }

    #[test]
    fn keys_that_are_not_copied_are_named_and_fail_a_command_that_changes_nothing() {
        let saved = [secret("old", json!({"user": "a", "db-password": "b"}))];
        let present = |user: &str| secret("new", json!({"user": user, "password": "c"}));
        let mut copy = secret("new-replaced", json!({"user": "d", "password": "c"}));
        copy["metadata"]["annotations"] = json!({"isopod.io/replaced-values-of": "new"});

        for (case, objects, succeeds) in [
            ("another key changes", vec![present("d")], true),
            ("nothing changes", vec![present("a")], false),
            ("the command is repeated", vec![present("a"), copy], true),
        ] {
            let live = Live { objects, ..Live::default() };
            let plan = Plan::of_values(&saved, &live, &["secret/old=secret/new".into()]);
            assert_eq!(plan.is_ok(), succeeds, "{case}");

            let text = plan.map_or_else(|error| error.to_string(), |plan| plan.warnings.concat());
            assert!(text.contains(": db-password"), "{case}: {text}");
        }
    }

    #[test]
    fn a_secret_cannot_get_the_values_of_two_others() {
        let saved = ["one", "two"].map(|name| secret(name, json!({"password": name})));
        let live = Live { objects: vec![secret("new", json!({"password": "a"}))], ..Live::default() };

        for (second, succeeds) in [("secret/two=secret/new", false), ("secret/one=secret/new", true)] {
            let plan = Plan::of_values(&saved, &live, &["secret/one=secret/new".into(), second.into()]);
            assert_eq!(plan.is_ok(), succeeds, "{second}");
        }
    }
}
