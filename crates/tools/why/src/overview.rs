//! Checks every object, and groups those whose chains end at the same link.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use application::Application;
use application::verdict::{PAGE_CAUSE, Reply, Verdict as Judgement};
use erased::Sort;
use serde_json::Value;

use crate::answer::{Object, Overview, Problem, Step, Verdict};
use crate::chain::{Chain, unknown};
use crate::checks::{self, deployers, lost_volume, pod, verdicts};
use crate::facts::{Facts, Flow, Optional, Stop, Unread};
use crate::json::{Json, Read};
use crate::kinds::*;
use crate::reports::NOT_OBSERVED;
use crate::settled::{self, Choice, Subject};
use crate::table::Table;
use crate::together::merge_nodes;
use crate::turns::Turns;
use crate::words::{count, list};

/// Begins the entry of [`Overview::unread`] for a caller who has got their own namespace instead of the cluster.
pub const OTHER_NAMESPACES: &str = "namespaces other than";

/// The cause of a problem, the object to repair, and a text if those two do not tell problems apart.
type Key = (Option<&'static str>, Option<Object>, String);

/// The results so far. An object is checked again only while it waits for facts.
#[derive(Default)]
pub struct Survey {
    pub turns: Turns,
    /// The objects that are still to be checked. `None` until the lists are known.
    choice: Option<Choice>,
    /// The objects whose checks wait for facts.
    waiting: Vec<Subject>,
    /// The most objects that one check of the current batch has decoded.
    largest_check: usize,
    problems: BTreeMap<Key, Problem>,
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

/// The workloads, pods and parts of an application.
fn members(application: &Application) -> impl Iterator<Item = Object> {
    let namespace = &application.namespace;
    let of_workloads = application.workloads.iter().flat_map(move |workload| {
        let pods = workload.pods.iter().map(move |name| Object::new(POD.name, Some(namespace), name));
        pods.chain([(&workload.object).into()])
    });
    let parts = application.parts.iter().filter(move |part| part.namespace == *namespace);
    of_workloads.chain(parts.map(Object::from))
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
        Overview { verdict, problems, unread, unobserved: vec![], skipped: vec![] }
    }
}

impl Survey {
    pub fn with_turns(turns: Turns) -> Survey {
        Survey { turns, ..Survey::default() }
    }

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
            && let Err(stop) = facts.table(POD, "")
        {
            let Stop::Unread(unread) = stop else { return None };
            self.unread.insert(match unread.error {
                None => format!("{OTHER_NAMESPACES} {fallback}"),
                Some(_) => unread.what,
            });
            namespace = fallback;
        }
        let tables = self.tables(facts, namespace)?;

        if self.choice.is_none() {
            let own = if namespace.is_empty() {
                None
            } else {
                facts.get(NAMESPACE, "", namespace).optional().ok()?
            };
            if own.flatten().is_some_and(|own| is_subject(own) && !self.check(facts, own)) {
                return None;
            }
            let slices = facts.table(SLICE, namespace).ok().flatten();
            self.choice = Some(settled::choose(&tables, slices, namespace, &mut self.turns, facts.bounds));
        }
        if !self.check_chosen(facts, &tables) {
            return None;
        }

        match self.add_verdicts(facts, namespace) {
            Err(Stop::Wanted) => return None,
            Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
            _ => {}
        }
        Some(self.finish())
    }

    /// The lists of all kinds that are checked. `None` while some are missing.
    fn tables<'a>(&mut self, facts: &'a Facts, namespace: &str) -> Option<Vec<&'a Table>> {
        let namespaced = [POD, SERVICE, INGRESS, GATEWAY, CLAIM, AUTOSCALER].into_iter();
        let mut kinds: Vec<Kind<'_>> = namespaced.chain(WORKLOADS).chain(ROUTES).collect();
        if namespace.is_empty() {
            kinds.extend([NODE, NAMESPACE, VOLUME, API_SERVICE].into_iter().chain(WEBHOOKS));
        }
        facts.prefetch(kinds.iter().copied().chain([SLICE]), namespace).ok()?;

        let mut tables = Vec::new();
        for kind in kinds {
            match facts.table(kind, namespace) {
                Ok(table) => tables.extend(table),
                Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
                Err(_) => return None,
            }
        }
        // Few users may read these, and their own objects are checked all the same.
        for kind in deployers::served_kinds(facts).ok()? {
            match facts.table(kind, namespace) {
                Ok(table) => tables.extend(table),
                Err(Stop::Unread(Unread { what, error: None })) => {
                    self.unobserved.insert(format!("Not checked, as you may not read them: {what}."));
                }
                Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
                Err(_) => return None,
            }
        }
        Some(tables)
    }

    /// Checks the chosen objects in batches, between which the decoded objects are dropped. Returns whether all are done.
    fn check_chosen(&mut self, facts: &Facts, tables: &[&Table]) -> bool {
        let decoded = || tables.iter().map(|table| table.decoded()).sum::<usize>();
        let mut repeats = std::mem::take(&mut self.waiting).into_iter();
        loop {
            // Many checks may share a large set of objects, which a batch for each would decode again and again.
            let before = decoded();
            let has_room = before < facts.bounds.decoded_max + self.largest_check;
            let next =
                repeats.next().or_else(|| self.choice.as_mut().filter(|_| has_room)?.subjects.pop_front());
            let Some(subject) = next else { break };

            let object = tables[subject.table].object(subject.row);
            if is_subject(object) && !self.check(facts, object) {
                self.waiting.push(subject);
            }
            self.largest_check = self.largest_check.max(decoded() - before);
        }

        let has_next_batch = self.choice.as_ref().is_some_and(|choice| !choice.subjects.is_empty());
        if self.waiting.is_empty() && has_next_batch {
            self.largest_check = 0;
            facts.ask_to_forget();
        }
        self.waiting.is_empty() && !has_next_batch
    }

    /// Records what is wrong with one object. Returns false if that needs more facts.
    fn check(&mut self, facts: &Facts, subject: &Value) -> bool {
        let mut chain = Chain { is_brief: true, ..Chain::new(facts) };
        match checks::subject(&mut chain, subject) {
            Err(Stop::Wanted) => return false,
            Err(Stop::End(step)) if step.verdict <= Verdict::Stopped => {}
            Err(Stop::End(step)) => self.add(facts, *step, subject.id()),
            Err(Stop::Unread(unread)) => drop(self.unread.insert(unread.what)),
            Ok(()) | Err(Stop::Error(_)) => {
                let gaps = chain.steps.iter().filter(|step| step.text.starts_with(NOT_OBSERVED));
                self.unobserved.extend(gaps.map(|step| step.text.clone()));
                if let Some(doubt) = chain.steps.into_iter().find(|step| step.verdict == Verdict::Unknown) {
                    self.add(facts, doubt, subject.id());
                }
            }
        }
        true
    }

    /// Adds the applications that do not answer although each of their objects seems sound.
    fn add_verdicts(&mut self, facts: &Facts, namespace: &str) -> Flow {
        if !facts.requests_pages() && facts.unfinished()?.is_empty() {
            return Ok(());
        }

        let chain = Chain { is_brief: true, ..Chain::new(facts) };
        let observation = facts.verdicts(namespace, None)?;
        self.drop_superseded(observation.verdicts());

        let mut worst = HashMap::<&Object, Verdict>::new();
        for problem in self.problems.values() {
            for object in &problem.affected {
                let known = worst.entry(object).or_insert(Verdict::Ok);
                *known = problem.step.verdict.max(*known);
            }
        }
        let mut findings = Vec::new();
        for (application, judgement) in observation.verdicts() {
            if let Some(fault) = judgement.faults.first() {
                let own = members(application).filter_map(|object| worst.get(&object).copied());
                let known = own.max().unwrap_or(Verdict::Ok);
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

    /// Drops the proxies' reports of earlier errors for the pages that have just been requested again.
    fn drop_superseded<'a>(&mut self, all: impl Iterator<Item = (&'a Application, &'a Judgement)>) {
        for (application, judgement) in all {
            for part in &application.parts {
                let key = (Some(PAGE_CAUSE), Some(part.into()), String::new());
                if self
                    .problems
                    .get(&key)
                    .is_some_and(|problem| verdicts::is_superseded(&problem.step, judgement))
                {
                    self.problems.remove(&key);
                }
            }
        }
    }

    fn finish(&mut self) -> Overview {
        let mut problems: Vec<Problem> = std::mem::take(&mut self.problems).into_values().collect();
        problems.iter_mut().for_each(|problem| problem.affected.sort());
        self.turns.suspect(problems.iter().flat_map(|problem| &problem.affected).cloned());

        let skipped = self.choice.take().unwrap_or_default().skipped;
        if !skipped.is_empty() {
            self.unobserved.insert(format!(
                "In a cluster of this size, sound objects take turns: {} got no closer look this time.",
                count(skipped.len(), "object")
            ));
        }

        let unread = std::mem::take(&mut self.unread).into_iter().collect();
        let unobserved = std::mem::take(&mut self.unobserved).into_iter().collect();
        Overview { unobserved, skipped, ..Overview::new(problems, unread) }
    }

    /// The answer for a namespace: a step for each of its problems.
    pub fn namespace(&mut self, chain: &mut Chain<'_>, namespace: &Value) -> Flow {
        let mut overview = self.advance(chain.facts, Some(namespace.name()), "").ok_or(Stop::Wanted)?;
        merge_nodes(&mut overview.problems, chain.facts.now);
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
