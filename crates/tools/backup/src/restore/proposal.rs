//! Shows a plan to the user, and asks for consent.

use anyhow::Result;
use serde::Serialize;
use terminal::{Consent, WithoutTerminal};

use super::plan::in_place::InPlace;
use super::plan::{Creates, Plan};
use super::request::Request;

/// Shows the `plan`, and asks for the user's consent. Returns false after a dry run, or if there is nothing to do.
pub fn approve(request: &Request, plan: &Plan) -> Result<bool> {
    let consent = request.consent;
    let creates_all = plan.creates == Creates::All;
    let proposal = Proposal::new(plan, !creates_all || consent.dry_run || consent.is_json());

    // Such a plan only completes an interrupted restore.
    let needs_no_answer = creates_all && proposal.creation.steps.is_empty();
    Consent { yes: consent.yes || needs_no_answer, ..consent }.approve(&request.cluster, &proposal)
}

/// A [`Plan`] as text or JSON. The plan itself cannot be shown, because it holds Secrets.
struct Proposal<'a> {
    plan: &'a Plan,
    creation: Creation<'a>,
}

/// The description of all that a plan does besides its restore in place.
#[derive(Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Creation<'a> {
    steps: Vec<String>,
    notes: &'a [String],
    warnings: &'a [String],
    /// A sentence for each place whose files the plan cannot restore.
    not_restored: Vec<String>,
}

/// The JSON form of a plan for chosen files or an application.
#[derive(Serialize)]
struct Parts<'a> {
    #[serde(flatten)]
    in_place: Option<&'a InPlace>,
    #[serde(skip_serializing_if = "Option::is_none")]
    creation: Option<&'a Creation<'a>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    omissions: &'a [String],
}

impl<'a> Proposal<'a> {
    /// Unless `is_detailed` is set, the description may count the objects to create instead of naming them.
    fn new(plan: &'a Plan, is_detailed: bool) -> Proposal<'a> {
        let Plan { notes, warnings, .. } = plan;
        let creation =
            Creation { steps: plan.describe(is_detailed), notes, warnings, not_restored: plan.gaps() };
        Proposal { plan, creation }
    }
}

impl Serialize for Proposal<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Proposal { plan, creation } = self;
        if plan.creates == Creates::All {
            return creation.serialize(serializer);
        }

        let is_planned = plan.creates == Creates::OfApplication || *creation != Creation::default();
        let creation = is_planned.then_some(creation);
        Parts { in_place: plan.in_place.as_ref(), creation, omissions: &plan.omissions }.serialize(serializer)
    }
}

impl terminal::Plan for Proposal<'_> {
    fn lines(&self) -> Vec<String> {
        let Proposal { plan, creation: Creation { steps, notes, warnings, not_restored } } = self;
        let mut lines = plan.in_place.as_ref().map(InPlace::lines).unwrap_or_default();
        if plan.creates == Creates::OfApplication {
            lines.push("Restore what the application lacks:".to_owned());
        }

        lines.extend(steps.iter().map(|step| format!("  - {step}")));
        lines.extend(notes.iter().map(|note| format!("note: {note}")));
        lines.extend(warnings.iter().chain(not_restored).map(|warning| format!("warning: {warning}")));
        lines.extend(plan.omissions.iter().map(|omission| format!("note: {omission}")));
        lines
    }

    fn is_empty(&self) -> bool {
        self.plan.creates == Creates::Nothing && self.plan.in_place.as_ref().is_none_or(InPlace::is_empty)
    }

    /// A plan that replaces present files, pods, values or volumes needs `--yes`.
    fn without_terminal(&self) -> WithoutTerminal {
        let plan = self.plan;
        let displaces =
            plan.in_place.iter().any(|part| part.replaces_or_deletes() || !part.value_steps.is_empty())
                || !plan.displaced.is_empty()
                || !plan.refills.is_empty()
                || !plan.replaced_pods.is_empty()
                || plan.values.replaced() > 0
                || plan.mounted.iter().any(|claim| claim.is_replaced);
        if displaces { WithoutTerminal::Refuse } else { WithoutTerminal::Proceed }
    }
}

#[cfg(test)]
mod tests {
    use recovery::object::{Id, SECRET};
    use serde_json::json;
    use terminal::{Plan as _, Scripted};

    use super::*;
    use crate::files::Changes;
    use crate::restore::plan::in_place::PlaceChanges;

    #[test]
    fn only_what_replaces_or_deletes_needs_a_yes_and_a_missing_file_stops_no_pod() {
        for (is_whole, [added, replaced, extra], stops_pods, unasked) in [
            (false, [1, 0, 1], false, Some(true)),
            (false, [0, 1, 0], true, None),
            (true, [0, 0, 1], true, None),
            (true, [1, 0, 0], true, Some(true)),
            (true, [0, 0, 0], false, Some(false)),
        ] {
            let mut changes = Changes::default();
            (changes.added.count, changes.replaced.count, changes.extra.count) = (added, replaced, extra);
            let place = PlaceChanges {
                place: "a".into(),
                saved_claim: None,
                as_of: Default::default(),
                inconsistent: None,
                changes,
            };
            let plan = InPlace { places: vec![place], deletes_extra_files: is_whole, ..InPlace::default() };

            assert_eq!(plan.stops_pods(), stops_pods);
            let plan = plan.into();
            let answer =
                Consent::default().approve_on(&Scripted::pipe(true), "c", &Proposal::new(&plan, true));
            assert_eq!(answer.ok(), unasked);
        }
    }

    #[test]
    fn an_applications_plan_shows_its_files_before_its_objects_and_omissions() {
        let in_place = InPlace { stopped_pods: vec!["shop/db-0".into()], ..InPlace::default() };
        let plan = Plan {
            creates: Creates::OfApplication,
            created: vec![Id::new(SECRET, "shop", "db")],
            omissions: vec!["cache stays deleted".into()],
            ..in_place.into()
        };

        assert_eq!(
            Proposal::new(&plan, true).lines(),
            [
                "The pod shop/db-0 is stopped meanwhile.",
                "Restore what the application lacks:",
                "  - create secret/db",
                "note: cache stays deleted"
            ]
        );
    }

    #[test]
    fn each_kind_of_plan_has_its_own_json_form() {
        let steps = json!({"steps": [], "notes": [], "warnings": [], "notRestored": []});
        let files = json!({"places": [], "deletesExtraFiles": false, "keepsReplacedFiles": false, "resumes": false,
            "stoppedPods": [], "warnings": []});
        let of_application =
            Plan { creates: Creates::OfApplication, omissions: vec!["a".into()], ..Plan::default() };

        for (plan, expected) in [
            (Plan::default(), steps.clone()),
            (InPlace::default().into(), files),
            (of_application, json!({"creation": steps, "omissions": ["a"]})),
        ] {
            assert_eq!(json!(Proposal::new(&plan, true)), expected);
        }
    }
}
