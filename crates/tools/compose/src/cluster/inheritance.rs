//! Keeps users' [`additions`] through `up`.
//!
//! An object that is applied in place keeps them by itself. One that is created in another's place inherits them, and so
//! does a new site from the other sites of its service. If any would be lost, `up` stops before it changes anything.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use application::additions::{self, Addition};
use application::compose::ADDITIONS_MANAGER;
use client::JsonApi;
use serde_json::{Value, json};
use terminal::command;

use super::changes::{self, find_live};
use crate::object::{Meta, Object};

/// What planned objects get if they are created, by their IDs.
#[derive(Default)]
pub struct Inheritance(BTreeMap<String, Vec<Addition>>);

/// An object, and those of its additions that would be lost.
type Loss<'a> = (&'a Object, Vec<Addition>);

fn is_site_of(service: &str, object: &Object) -> bool {
    object.kind == "Ingress" && object.member() == service
}

/// A Job cannot be changed, and neither can whether a Service is headless.
fn may_be_replaced(live: &Object, planned: &Object) -> bool {
    let is_headless = |service: &Object| service.body["spec"]["clusterIP"] == "None";
    live.kind == "Job" || is_headless(live) != is_headless(planned)
}

fn with_additions(object: &Object, additions: &[Addition]) -> Value {
    let mut whole = json!(object);
    additions.iter().for_each(|addition| addition.add_to(&mut whole));
    whole
}

impl Inheritance {
    /// Changes nothing, and fails if an addition would be lost. `obsolete` are those among `live` that `up` removes.
    pub async fn check(
        api: &JsonApi,
        planned: &[&Object],
        live: &[Object],
        obsolete: &[Object],
    ) -> Result<Inheritance> {
        let (inheritance, losses) = Inheritance::decide(planned, live, obsolete);
        if let Some((first, _)) = losses.first() {
            let lines: Vec<String> =
                losses.iter().map(|(object, lost)| describe_loss(object, lost)).collect();
            bail!(
                "nothing was changed, because up would drop what was added to these objects:\n  {}\n\
                 To do without it, delete the object and run up again: {}",
                lines.join("\n  "),
                application::advice::kubectl(command!("delete -n", first.namespace(), first.id()))
            );
        }

        let gaps: Vec<String> =
            planned.iter().filter_map(|object| gap_after_move(object, live, obsolete)).collect();
        ensure!(
            gaps.is_empty(),
            "nothing was changed, because these sites would move to another service without what was added to its \
             sites:\n  {}\nAdd that to them, and run up again",
            gaps.join("\n  ")
        );

        for object in planned {
            let Some(inherited) = inheritance.0.get(&object.id()) else { continue };
            let heir = client::view(&with_additions(object, inherited))?;
            changes::dry_run(api, object.namespace(), &heir).await.with_context(|| {
                format!("nothing was changed: {} cannot keep {}", object.id(), additions::names(inherited))
            })?;
        }
        Ok(inheritance)
    }

    fn decide<'a>(
        planned: &[&Object],
        live: &'a [Object],
        obsolete: &'a [Object],
    ) -> (Inheritance, Vec<Loss<'a>>) {
        let mut inheritance = Inheritance::default();
        let mut losses = Vec::new();
        // The planned objects, with the additions that they are going to have.
        let mut outcomes = Vec::new();

        for &object in planned {
            let manifest = json!(object);
            let Some(present) = live.iter().find(|other| other.id() == object.id()) else {
                let inherited = from_other_sites(object, live, obsolete, &mut losses);
                outcomes.push((object, with_additions(object, &inherited)));
                inheritance.0.insert(object.id(), inherited);
                continue;
            };

            // Where the file sets a value, the file decides.
            let (mut cut, kept): (Vec<_>, Vec<_>) = additions::of(&json!(present))
                .into_iter()
                .partition(|addition| addition.is_set_in(&manifest));
            cut.retain(|addition| addition.is_cut_by(&manifest));
            losses.push((present, cut));

            outcomes.push((object, with_additions(object, &kept)));
            if may_be_replaced(present, object) {
                inheritance.0.insert(object.id(), kept);
            }
        }

        for object in obsolete {
            let heirs = outcomes
                .iter()
                .filter(|(heir, _)| object.kind == "Ingress" && is_site_of(object.member(), heir));
            let mut lost = additions::of(&json!(object));
            lost.retain(|addition| !heirs.clone().any(|(_, outcome)| addition.is_in(outcome)));

            losses.retain(|(other, _)| other.id() != object.id());
            losses.push((object, lost));
        }

        inheritance.0.retain(|_, inherited| !inherited.is_empty());
        losses.retain(|(_, lost)| !lost.is_empty());
        (inheritance, losses)
    }

    /// What `object` inherits if it is created, as a list for people.
    pub fn describe(&self, object: &Object) -> Option<String> {
        self.0.get(&object.id()).map(|inherited| additions::names(inherited))
    }

    /// Applies a planned object. If that creates it, it has what it inherits from its first moment.
    pub async fn apply(&self, api: &JsonApi, object: &Object) -> Result<Object> {
        let Some(inherited) = self.0.get(&object.id()) else { return changes::apply(api, object).await };
        if find_live::<Object>(api, object).await?.is_some() {
            return changes::apply(api, object).await;
        }
        create(api, object, inherited).await
    }
}

/// Creates `object` with additions that no later apply of `up` removes.
pub async fn create(api: &JsonApi, object: &Object, additions: &[Addition]) -> Result<Object> {
    if additions.is_empty() {
        return changes::apply(api, object).await;
    }

    // An apply removes the fields that only its manager owns. So the additions' manager creates the whole object, and
    // gives up the other fields once `up` shares them.
    changes::apply_as(api, &client::view(&with_additions(object, additions))?, ADDITIONS_MANAGER).await?;
    changes::apply(api, object).await?;
    changes::apply_as(api, &only_additions(object, additions)?, ADDITIONS_MANAGER).await
}

fn only_additions(object: &Object, additions: &[Addition]) -> Result<Object> {
    Ok(client::view(&with_additions(&object.reference(), additions))?)
}

/// A line of the refusal. That advises deleting the object, which drops its other additions too.
fn describe_loss(object: &Object, lost: &[Addition]) -> String {
    let mut others = additions::of(&json!(object));
    others.retain(|addition| !lost.contains(addition));

    let line = format!("{}: {}", object.id(), additions::names(lost));
    if others.is_empty() {
        return line;
    }
    format!("{line} (deleting it also drops {})", additions::names(&others))
}

/// Names what a live Ingress that moves to another service lacks of the additions that a new one would inherit there.
fn gap_after_move(object: &Object, live: &[Object], obsolete: &[Object]) -> Option<String> {
    let present = live.iter().find(|other| other.id() == object.id() && other.member() != object.member())?;
    let own = additions::of(&json!(present));

    let mut lacking = from_other_sites(object, live, obsolete, &mut Vec::new());
    lacking.retain(|addition| !own.contains(addition));
    (!lacking.is_empty()).then(|| format!("{}: {}", object.id(), additions::names(&lacking)))
}

/// What a new Ingress inherits: from the sites of its service that go, or else from those that stay.
fn from_other_sites<'a>(
    object: &Object,
    live: &'a [Object],
    obsolete: &'a [Object],
    losses: &mut Vec<Loss<'a>>,
) -> Vec<Addition> {
    let is_source = |other: &&Object| object.kind == "Ingress" && is_site_of(object.member(), other);
    let sources = if obsolete.iter().any(|other| is_source(&other)) { obsolete } else { live };
    let manifest = json!(object);

    let mut inherited = Vec::new();
    for source in sources.iter().filter(is_source) {
        let so_far = with_additions(object, &inherited);
        let mut offered = additions::of(&json!(source));
        offered.retain(|addition| !addition.is_set_in(&manifest) && !addition.is_in(&so_far));

        let (contradicted, new): (Vec<_>, Vec<_>) =
            offered.into_iter().partition(|addition| addition.is_set_in(&so_far));
        losses.push((source, contradicted));
        inherited.extend(new);
    }
    inherited
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::SERVICE_LABEL;

    /// From `KIND/NAME` of the service `web`, with `=VALUE` if a user has added a password.
    fn object(text: &str) -> Object {
        let (id, password) = text.split_once('=').unwrap_or((text, ""));
        let (kind, name) = id.split_once('/').unwrap();
        let mut object = Object::new("v1", kind, "shop", name, json!({}));
        object.set_label(SERVICE_LABEL, "web");
        if !password.is_empty() {
            object.set_annotation("auth", password);
            write_by_hand(&mut object, json!({"f:metadata": {"f:annotations": {"f:auth": {}}}}));
        }
        object
    }

    fn write_by_hand(object: &mut Object, fields: Value) {
        let entry = json!({"manager": "kubectl-edit", "fieldsV1": fields});
        object.metadata.managed_fields = Some(vec![crate::testing::typed(entry)]);
    }

    /// The objects that inherit, and those that lose.
    fn decide(live: &[Object], planned: &[Object]) -> (String, String) {
        let mut obsolete = live.to_vec();
        obsolete.retain(|object| planned.iter().all(|other| other.id() != object.id()));
        let (inheritance, losses) = Inheritance::decide(&planned.iter().collect::<Vec<_>>(), live, &obsolete);

        let losers: Vec<String> = losses.iter().map(|(object, _)| object.id()).collect();
        (inheritance.0.into_keys().collect::<Vec<_>>().join(" "), losers.join(" "))
    }

    #[test]
    fn an_addition_is_kept_or_inherited_or_stops_the_command() {
        for (case, live, planned, heirs, losers) in [
            ("unchanged", "Ingress/a=x Deployment/web=x", "Ingress/a Deployment/web", "", ""),
            ("a new name", "Ingress/a=x", "Ingress/b", "ingress/b", ""),
            ("a second name", "Ingress/a=x", "Ingress/a Ingress/b", "ingress/b", ""),
            ("an interrupted renaming", "Ingress/a=x Ingress/b=x", "Ingress/b", "", ""),
            ("the open site is renamed", "Ingress/a=x Ingress/b", "Ingress/a Ingress/c", "", ""),
            ("only the open site stays", "Ingress/a=x Ingress/b", "Ingress/b", "", "ingress/a"),
            ("two passwords become one", "Ingress/a=x Ingress/b=y", "Ingress/c", "ingress/c", "ingress/b"),
            ("no site stays", "Ingress/a=x", "", "", "ingress/a"),
            ("another kind", "Deployment/web=x", "StatefulSet/web", "", "deployment/web"),
            ("a Job runs again", "Job/web=x", "Job/web", "job/web", ""),
            ("nothing was added", "Ingress/a Deployment/web", "Ingress/b", "", ""),
        ] {
            let [live, planned] =
                [live, planned].map(|text| text.split_whitespace().map(object).collect::<Vec<_>>());
            assert_eq!(decide(&live, &planned), (heirs.into(), losers.into()), "{case}");
        }
    }

    #[test]
    fn a_site_moves_to_another_service_only_with_the_additions_of_that_service() {
        let of_admin = |text: &str| {
            let mut site = object(text);
            site.set_label(SERVICE_LABEL, "admin");
            site
        };

        let gap = Some("ingress/b: metadata.annotations.auth");
        for (case, sibling, present, expected) in [
            ("an open site", "Ingress/a=x", object("Ingress/b"), gap),
            ("another password", "Ingress/a=x", object("Ingress/b=y"), gap),
            ("the same password", "Ingress/a=x", object("Ingress/b=x"), None),
            ("an open service", "Ingress/a", object("Ingress/b"), None),
            ("no move", "Ingress/a=x", of_admin("Ingress/b"), None),
        ] {
            let live = [of_admin(sibling), present];
            assert_eq!(gap_after_move(&of_admin("Ingress/b"), &live, &[]).as_deref(), expected, "{case}");
        }
    }

    #[test]
    fn a_refusal_names_all_that_deleting_the_object_drops() {
        let mut site = Object { body: json!({"spec": {"rules": [{"host": "b"}]}}), ..object("Ingress/a=x") };
        write_by_hand(&mut site, json!({"f:spec": {"f:rules": {}}}));
        let lost = additions::of(&json!(site));
        assert_eq!(describe_loss(&site, &lost), "ingress/a: spec.rules");

        let fields = json!({"f:metadata": {"f:annotations": {"f:auth": {}}}, "f:spec": {"f:rules": {}}});
        write_by_hand(&mut site, fields);
        assert_eq!(
            describe_loss(&site, &lost),
            "ingress/a: spec.rules (deleting it also drops metadata.annotations.auth)"
        );
    }

    #[test]
    fn the_manager_of_additions_keeps_only_what_was_added_to_a_copied_job() {
        let job = Object { body: json!({"spec": {"backoffLimit": 0}}), ..object("Job/web=x") };
        let kept = only_additions(&job, &additions::of(&json!(job))).unwrap();

        assert_eq!((kept.annotation("auth"), kept.member()), ("x", ""));
        assert!(kept.body["spec"].is_null());
    }

    #[test]
    fn a_rule_that_the_file_would_overwrite_stops_the_command() {
        let with_rules =
            |rules: Value| Object { body: json!({"spec": {"rules": rules}}), ..object("Ingress/a") };
        let planned = [with_rules(json!([{"host": "a"}]))];

        for (rules, losers) in
            [(json!([{"host": "a"}, {"host": "b"}]), "ingress/a"), (json!([{"host": "a"}]), "")]
        {
            let mut live = with_rules(rules);
            write_by_hand(&mut live, json!({"f:spec": {"f:rules": {}}}));
            assert_eq!(decide(&[live], &planned).1, losers);
        }
    }
}
