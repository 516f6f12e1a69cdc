//! Checks every object, and groups those whose chains end at the same link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};

use application::ObjectRef;
use application::verdict::Reply;
use erased::Sort;
use serde_json::Value;

use crate::answer::{Object, Overview, Problem, Step, Verdict};
use crate::chain::{Chain, unknown};
use crate::checks::{self, deployers, lost_volume, pod, verdicts};
use crate::facts::{Facts, Flow, Optional, Stop, Unread};
use crate::json::{Json, Read};
use crate::kinds::*;
use crate::reports::NOT_OBSERVED;
use crate::words::list;

/// Begins the entry of [`Overview::unread`] for a caller who has got their own namespace instead of the cluster.
pub const OTHER_NAMESPACES: &str = "namespaces other than";

/// The results so far. An object is checked again only while it waits for facts.
#[derive(Default)]
pub struct Survey {
    done: HashSet<Object>,
    problems: BTreeMap<(Option<&'static str>, Option<Object>, String), Problem>,
    unread: BTreeSet<String>,
    unobserved: BTreeSet<String>,
}

/// Whether an object is checked by itself. What has ended, or is a stage of a rollout, matters only to its owner.
fn is_subject(object: &Value) -> bool {
    let owner = object.controller().map(|owner| owner.text("kind"));
    match (object.kind(), owner) {
        _ if object.is_deleting() => true,
        ("Pod", Some(_)) => !pod::has_ended(object),
        ("ReplicaSet", Some("Deployment")) | ("Job", Some("CronJob")) => false,
        ("Namespace", _) => false,
        _ => true,
    }
}

/// The CronJob of which `object` is a run. Older kubectl makes it the owner of a manual run, but not the controller.
fn cron_job_of(facts: &Facts, object: &Object) -> Option<Object> {
    if object.kind != JOB.name {
        return None;
    }

    let job = facts.get(JOB, object.namespace.as_deref()?, &object.name).ok()??;
    let owner = job.list("metadata.ownerReferences").iter().find(|owner| owner["kind"] == CRON_JOB.name)?;
    Some(job.beside(CRON_JOB.name, owner.text("name")))
}

impl Overview {
    /// Sorts the problems, and derives the verdict.
    pub fn new(mut problems: Vec<Problem>, unread: Vec<String>) -> Overview {
        // One that names nothing as affected is of a machine or of the whole cluster. Unfinished work explains why its
        // pods wait.
        problems.order_by_key(|Problem { step, affected }| {
            Reverse((step.verdict, affected.is_empty(), step.is_unfinished_work(), affected.len()))
        });

        let least = if unread.is_empty() { Verdict::Ok } else { Verdict::Unknown };
        let verdict = problems.iter().map(|problem| problem.step.verdict).fold(least, Verdict::max);
        Overview { verdict, problems, unread, unobserved: vec![] }
    }
}

impl Survey {
    fn add(&mut self, facts: &Facts, step: Step, subject: Object) {
        let key = match step.cause {
            // These are the same whoever uses the image.
            Some(cause) if cause.starts_with("image-") || cause.starts_with("registry-") => {
                (step.cause, None, step.text.clone())
            }
            Some(_) => {
                let origin = cron_job_of(facts, &step.object).unwrap_or_else(|| step.object.clone());
                (step.cause, Some(origin), String::new())
            }
            None => (None, Some(step.object.clone()), format!("{:?}", step.verdict)),
        };
        let problem =
            self.problems.entry(key).or_insert_with(|| Problem { step: step.clone(), affected: vec![] });
        problem.affected.push(subject);
        if step.verdict > problem.step.verdict {
            problem.step = step.clone();
        }
        lost_volume::merge(&mut problem.step, step);
    }

    /// `None` while facts are missing.
    pub fn advance(&mut self, facts: &Facts, namespace: Option<&str>, fallback: &str) -> Option<Overview> {
        let mut namespace = namespace.unwrap_or_default();
        if namespace.is_empty()
            && let Err(stop) = facts.list(POD, "")
        {
            let Stop::Unread(unread) = stop else { return None };
            self.unread.insert(match unread.error {
                None => format!("{OTHER_NAMESPACES} {fallback}"),
                Some(_) => unread.what,
            });
            namespace = fallback;
        }
        let namespaced = [POD, SERVICE, INGRESS, GATEWAY, CLAIM, AUTOSCALER].into_iter();
        let mut kinds: Vec<Kind<'_>> = namespaced.chain(WORKLOADS).chain(ROUTES).collect();
        if namespace.is_empty() {
            kinds.extend([NODE, NAMESPACE, VOLUME, API_SERVICE].into_iter().chain(WEBHOOKS));
        }
        facts.prefetch(kinds.iter().copied().chain([SLICE]), namespace).ok()?;
        let mut subjects: Vec<&Value> = vec![];
        if !namespace.is_empty() {
            subjects.extend(facts.get(NAMESPACE, "", namespace).optional().ok()?.flatten());
        }
        for kind in kinds {
            match facts.list(kind, namespace) {
                Ok(objects) => subjects.extend(objects),
                Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
                Err(_) => return None,
            }
        }
        // Few users may read these, and their own objects are checked all the same.
        for kind in deployers::served_kinds(facts).ok()? {
            match facts.list(kind, namespace) {
                Ok(objects) => subjects.extend(objects),
                Err(Stop::Unread(Unread { what, error: None })) => {
                    self.unobserved.insert(format!("Not checked, as you may not read them: {what}."));
                }
                Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
                Err(_) => return None,
            }
        }

        let mut is_complete = true;
        for subject in subjects.into_iter().filter(|subject| is_subject(subject)) {
            let id = subject.id();
            if self.done.contains(&id) {
                continue;
            }
            let mut chain = Chain { is_brief: true, ..Chain::new(facts) };
            match checks::subject(&mut chain, subject) {
                Err(Stop::Wanted) => {
                    is_complete = false;
                    continue;
                }
                Err(Stop::End(step)) if step.verdict <= Verdict::Stopped => {}
                Err(Stop::End(step)) => self.add(facts, *step, id.clone()),
                Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
                Ok(()) | Err(Stop::Error(_)) => {
                    let gaps = chain.steps.iter().filter(|step| step.text.starts_with(NOT_OBSERVED));
                    self.unobserved.extend(gaps.map(|step| step.text.clone()));
                    if let Some(doubt) = chain.steps.into_iter().find(|step| step.verdict == Verdict::Unknown)
                    {
                        self.add(facts, doubt, id.clone());
                    }
                }
            }
            self.done.insert(id);
        }
        if !is_complete {
            return None;
        }

        match self.add_verdicts(facts, namespace) {
            Err(Stop::Wanted) => return None,
            Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
            _ => {}
        }
        Some(self.finish())
    }

    /// Adds the applications that do not answer although each of their objects seems sound.
    fn add_verdicts(&mut self, facts: &Facts, namespace: &str) -> Flow {
        if !facts.requests_pages() && facts.unfinished()?.is_empty() {
            return Ok(());
        }

        let chain = Chain { is_brief: true, ..Chain::new(facts) };
        let observation = facts.verdicts(namespace, None)?;
        let mut findings = Vec::new();
        for (application, judgement) in observation.verdicts() {
            let is_own = |Object { kind, namespace, name }: &Object| {
                namespace.as_ref() == Some(&application.namespace)
                    && application.contains(&ObjectRef::new(kind, &application.namespace, name))
            };
            self.problems.retain(|_, Problem { step, .. }| {
                !verdicts::is_superseded(step, judgement) || !is_own(&step.object)
            });

            if let Some(fault) = judgement.faults.first() {
                let own = self.problems.values().filter(|problem| problem.affected.iter().any(is_own));
                let known = own.map(|problem| problem.step.verdict).max().unwrap_or(Verdict::Ok);
                findings.push(
                    verdicts::findings(&chain, application, judgement, known).map(|steps| (fault, steps)),
                );
            }
        }

        // Nothing is added while facts are missing, because this runs again then.
        for (fault, steps) in findings.into_iter().collect::<Flow<Vec<_>>>()? {
            for step in steps.into_iter().filter(|step| step.verdict > Verdict::Stopped) {
                self.add(facts, step, (&fault.object).into());
            }
        }

        let unknown =
            observation.ports().filter(|port| facts.requests_pages() && port.reply == Reply::Unknown);
        let pages: Vec<&str> = unknown.filter_map(|port| port.url.as_deref()).collect();
        if !pages.is_empty() {
            self.unobserved.insert(format!("These pages could not be requested: {}.", list(pages)));
        }
        Ok(())
    }

    fn finish(&mut self) -> Overview {
        let mut problems: Vec<Problem> = std::mem::take(&mut self.problems).into_values().collect();
        self.done.clear();
        problems.iter_mut().for_each(|problem| problem.affected.sort());
        let unread = std::mem::take(&mut self.unread).into_iter().collect();
        let unobserved = std::mem::take(&mut self.unobserved).into_iter().collect();
        Overview { unobserved, ..Overview::new(problems, unread) }
    }

    /// The answer for a namespace: a step for each of its problems.
    pub fn namespace(&mut self, chain: &mut Chain<'_>, namespace: &Value) -> Flow {
        let overview = self.advance(chain.facts, Some(namespace.name()), "").ok_or(Stop::Wanted)?;
        chain.steps.extend(overview.problems.iter().map(Problem::as_step));
        if !overview.unread.is_empty() {
            let text = format!("Not checked, as you cannot read them: {}.", list(&overview.unread));
            return unknown(namespace.id(), text).end();
        }
        if chain.steps.is_empty() {
            chain.ok(namespace.id(), format!("Nothing in {} is broken", namespace.id()));
        }
        overview.unobserved.iter().for_each(|text| chain.skip(namespace.id(), text));
        Ok(())
    }
}
