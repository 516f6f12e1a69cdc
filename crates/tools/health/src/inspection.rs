//! The overview of `why` for readers who may not see logs, at a cost that allows repeating it.
//!
//! An inspection reads the pods' logs and the nodes' reports, and decides which problems there are. Any of its words,
//! even the name of an object, may come from a log. So the words are taken from a plain overview, which reads neither.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::Instant;
use why::{AbsentNodes, Cluster, Depth, Object, Overview, Problem, Step, Turns, Verdict};

/// An inspection that has found or missed something is repeated this many times sooner.
const HASTE: u32 = 5;
/// The pause after an inspection is at least this many times as long as it took, which bounds a large cluster's cost.
const REST: u32 = 10;

type Symptoms = BTreeSet<(Object, Option<&'static str>)>;

pub struct Inspections {
    interval: Duration,
    latest: Option<Inspection>,
    plain_turns: Turns,
    inspection_turns: Turns,
}

struct Inspection {
    overview: Overview,
    /// What the plain overview showed at the time. The inspection holds only while that stays the same.
    symptoms: Symptoms,
    expires: Instant,
}

impl Inspections {
    pub fn every(interval: Duration) -> Inspections {
        Inspections {
            interval,
            latest: None,
            plain_turns: Turns::default(),
            inspection_turns: Turns::default(),
        }
    }

    pub async fn overview(
        &mut self,
        client: &kube::Client,
        absent: &AbsentNodes,
    ) -> Result<Overview, why::Error> {
        let mut cluster = Cluster::new(absent);
        let plain = Box::pin(cluster.overview(client, Depth::Objects, &mut self.plain_turns)).await?;
        let faults =
            plain.problems.iter().map(|problem| &problem.step).filter(|step| step.verdict > Verdict::Waiting);
        let symptoms: Symptoms = faults.map(|step| (step.object.clone(), step.cause)).collect();

        if let Some(latest) = &self.latest
            && latest.symptoms == symptoms
            && latest.overview.unread == plain.unread
            && Instant::now() < latest.expires
        {
            return Ok(without_logs(&latest.overview, &plain));
        }

        let began = Instant::now();
        self.inspection_turns.suspect(plain.problems.iter().flat_map(|problem| &problem.affected).cloned());
        let overview = Box::pin(cluster.overview(client, Depth::Reports, &mut self.inspection_turns)).await?;
        let is_clean = overview.verdict == Verdict::Ok && overview.unobserved.is_empty();
        let interval = if is_clean { self.interval } else { self.interval / HASTE };
        let expires = Instant::now() + interval.max(began.elapsed() * REST);

        let latest = self.latest.insert(Inspection { overview, symptoms, expires });
        Ok(without_logs(&latest.overview, &plain))
    }
}

/// The problems and verdicts of `inspected`, in words that no container has written.
fn without_logs(inspected: &Overview, plain: &Overview) -> Overview {
    let mut by_affected = HashMap::<&Object, Vec<usize>>::new();
    for (position, problem) in plain.problems.iter().enumerate() {
        problem.affected.iter().for_each(|object| by_affected.entry(object).or_default().push(position));
    }

    let problems = inspected.problems.iter().map(|problem| {
        let overlapping = problem.affected.iter().filter_map(|object| by_affected.get(object));
        let positions: BTreeSet<usize> = overlapping.flatten().copied().collect();
        let related: Vec<&Step> =
            positions.into_iter().map(|position| &plain.problems[position].step).collect();
        let step = counterpart(&problem.step, &related).cloned().unwrap_or_else(|| by_name(problem));
        Problem { step: Step { verdict: problem.step.verdict, ..step }, affected: problem.affected.clone() }
    });
    let gap = (!inspected.unobserved.is_empty())
        .then(|| "Some pods were not fully observed: see isopod why.".to_owned());
    Overview {
        unobserved: Vec::from_iter(gap),
        skipped: inspected.skipped.clone(),
        ..Overview::new(problems.collect(), inspected.unread.clone())
    }
}

/// The same problem in the plain overview, or else its symptom, such as a crash. The `related` problems of the plain
/// overview affect some of the same objects.
fn counterpart<'a>(inspected: &Step, related: &[&'a Step]) -> Option<&'a Step> {
    let same = related.iter().find(|step| step.object == inspected.object && step.cause == inspected.cause);
    same.or_else(|| related.iter().find(|step| step.verdict == Verdict::Broken)).copied()
}

/// Names only the cause, which is a constant, and an affected object, which the API server has listed.
fn by_name(Problem { step, affected }: &Problem) -> Step {
    let listed = affected.iter().min_by_key(|object| (**object != step.object, object.kind == "Pod"));
    let object = listed.cloned().unwrap_or_else(crate::findings::cluster);
    let cause = step.cause.unwrap_or("unknown");

    let text = match step.verdict {
        Verdict::Broken => format!("A closer look at {object} has found a fault ({cause})."),
        Verdict::Unknown => format!("A closer look at {object} suggests a fault ({cause})."),
        _ => format!("{object} is not ready yet."),
    };
    let deployer = step.deployer.clone().filter(|_| object == step.object);
    Step { cause: step.cause, deployer, ..Step::broken(cause, object, text).fix("See isopod why.") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_from_a_log_keeps_its_verdict_and_none_of_its_words() {
        let web = Object::new("Deployment", Some("shop"), "web");
        let overview = |step| Overview::new(vec![Problem { step, affected: vec![web.clone()] }], vec![]);
        let logged =
            Step::broken("missing-service", Object::new("Service", Some("shop"), "hidden"), "hidden");
        let inspected = overview(Step { verdict: Verdict::Unknown, ..logged.with(["hidden"]).fix("hidden") });

        for (plain, text) in [
            (Overview::new(vec![], vec![]), "A closer look at Deployment shop/web suggests"),
            (overview(Step::broken("crash", web.clone(), "It crashes.")), "It crashes."),
        ] {
            let report = crate::Report::from(crate::objects::judge(without_logs(&inspected, &plain)));
            assert!(report.notices.problems["object/Deployment shop/web/"].starts_with(text), "{report:?}");
            assert!(!report.is_healthy() && !format!("{report:?}").contains("hidden"), "{report:?}");
        }
    }
}
