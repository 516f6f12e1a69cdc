//! What a machine must show before the next batch restarts. These functions only judge.

use std::collections::BTreeSet;

use membership::members::Server;
use why::{Object, Overview, Problem, Verdict};

use crate::remote::Answer;
use crate::summary;
use crate::waiting::Setback::{self, Failed, Pending};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Trial,
    Installed,
    /// Back on the installed release.
    Back,
}

/// Why the machine's trial or installation has ended badly, with the last lines of its log.
pub fn failure(status: &Answer) -> Option<String> {
    let reason = match status.get("owner") {
        None => "the machine has restarted, or has given up waiting for the command",
        Some("other") => "another command has taken over",
        Some(_) => status.get("ended")?,
    };
    Some(reason.to_owned() + &log(status))
}

/// Empty, or a paragraph to append to an error.
pub fn log(status: &Answer) -> String {
    let lines = String::from_iter(status.all("log").map(|line| format!("\n  {line}")));
    if lines.is_empty() { lines } else { format!("\nThe last lines of its log:{lines}") }
}

/// Succeeds if the machine's guard has done its part, and the right program has started.
pub fn process(status: &Answer, stage: Stage) -> Result<(), Setback> {
    let pending = |text: &str| Err(Pending(text.to_owned()));
    let order = status.get("order");

    // An answer needs a kubelet, and the guard ends only after it has stopped the release on trial.
    if stage == Stage::Back {
        return if order.is_none() { Ok(()) } else { pending("it has not undone the upgrade") };
    }
    if let Some(reason) = failure(status) {
        return Err(Failed(reason));
    }

    match (stage, order, status.get("program")) {
        (Stage::Trial, Some("try"), Some("new")) => Ok(()),
        (Stage::Trial, Some("try"), _) => pending("the new release has not started"),
        (Stage::Trial, ..) => Err(Failed("the trial has ended".into())),
        (_, Some(_), _) if status.get("waiting").is_some() => pending("another program has dpkg's lock"),
        (_, Some(_), _) => pending("the installation has not ended"),
        (_, None, _) if status.get("installed").is_none() => Err(Failed("nothing was installed".into())),
        (_, None, Some("installed")) => Ok(()),
        _ => pending("the installed release has not started"),
    }
}

/// Succeeds if the store can spare a server again: the `expected` ones answer, and have applied all that any had
/// applied at the first look, which `mark` keeps. On a busy store, they may never be level at one moment.
pub fn store(servers: &[Server], expected: &[String], mark: &mut Option<u64>) -> Result<(), Setback> {
    if expected.is_empty() {
        return Ok(());
    }
    if !servers.iter().any(|server| server.leads && server.answers) {
        return Err(Pending("the store has no leader".into()));
    }

    let newest = servers.iter().filter_map(|server| server.applied).max().unwrap_or_default();
    let mark = *mark.get_or_insert(newest);
    for name in expected {
        match servers.iter().find(|server| server.name == *name && server.answers) {
            None => return Err(Pending(format!("the store on {name} does not answer"))),
            Some(server) if server.applied < Some(mark) => {
                return Err(Pending(format!("the store on {name} has not caught up")));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// The problems that are not the new release's fault.
#[derive(Default)]
pub struct KnownProblems {
    keys: BTreeSet<String>,
    unread: Vec<String>,
    ignored_causes: Vec<String>,
    /// A sentence for each problem.
    pub texts: Vec<String>,
}

impl KnownProblems {
    pub fn new(before: &Overview, ignored_causes: &[String]) -> KnownProblems {
        let mut known = KnownProblems {
            unread: before.unread.clone(),
            ignored_causes: ignored_causes.to_vec(),
            ..KnownProblems::default()
        };
        for problem @ Problem { step, affected } in problems(before) {
            known.keys.extend(affected.iter().chain([&step.object]).map(|object| key(object, step.cause)));
            known.texts.push(describe(problem));
        }
        known
    }

    /// Pods and a CronJob's runs come and go, so a problem of theirs is known if all else that it affects was broken.
    fn contains(&self, Problem { step, affected }: &Problem) -> bool {
        let is_known = |object: &Object| self.keys.contains(&key(object, step.cause));
        let lasting = Vec::from_iter(affected.iter().filter(|object| object.kind != "Pod"));

        // The problem of several nodes is about the first of them, and affects the others.
        let mut nodes = affected.iter().filter(|object| step.object.kind == "Node" && object.kind == "Node");

        is_known(&step.object) && nodes.all(is_known)
            || step.object.namespace.is_some() && !lasting.is_empty() && lasting.into_iter().all(is_known)
    }

    /// Succeeds if there is no other problem. One that comes of a restart passes, so none is final.
    pub fn check(&self, now: &Overview, stage: Stage) -> Result<(), Setback> {
        let is_excused = |cause: &str| {
            // A newer release may merely be the first to report what expires.
            cause.ends_with("-expiring") || self.ignored_causes.iter().any(|ignored| ignored == cause)
        };
        let new = problems(now)
            .filter(|problem| !problem.step.cause.is_some_and(is_excused) && !self.contains(problem));

        let mut lines = Vec::from_iter(new.map(|problem| match problem.step.cause {
            Some(cause) if stage == Stage::Trial => {
                format!("  {} If the release is not the reason, pass --ignore {cause}", describe(problem))
            }
            _ => format!("  {}", describe(problem)),
        }));
        let unread = now.unread.iter().filter(|what| !self.unread.contains(what));
        lines.extend(unread.map(|what| format!("  Cannot read {what}.")));

        if lines.is_empty() {
            return Ok(());
        }
        let problems = terminal::count(lines.len(), "new problem");
        Err(Pending(format!(
            "the cluster has {problems}:\n{}",
            summary::shorten(lines, "problem").join("\n")
        )))
    }
}

fn problems(overview: &Overview) -> impl Iterator<Item = &Problem> {
    overview.problems.iter().filter(|problem| problem.step.verdict > Verdict::Waiting)
}

fn describe(problem: &Problem) -> String {
    match problem.affected.is_empty() {
        true => problem.step.text.clone(),
        false => format!("{} This affects {}.", problem.step.text, problem.affected_text()),
    }
}

/// One outage of a workload passes through several causes, while each fault of a machine is news.
fn key(object: &Object, cause: Option<&str>) -> String {
    match object.namespace {
        Some(_) => object.to_string(),
        None => format!("{object}/{}", cause.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use why::Step;

    use super::*;

    fn outcome(result: Result<(), Setback>) -> &'static str {
        match result {
            Ok(()) => "passes",
            Err(Pending(_)) => "waits",
            Err(Failed(_)) => "fails",
        }
    }

    #[test]
    fn a_machine_passes_only_with_the_right_program_and_its_guard_in_the_right_state() {
        for (stage, status, want) in [
            (Stage::Trial, "owner=caller order=try program=new", "passes"),
            (Stage::Trial, "owner=caller order=try program=installed", "waits"),
            (Stage::Trial, "owner=caller order=try", "waits"),
            (Stage::Trial, "owner=caller order=try ended=crashed program=new", "fails"),
            (Stage::Trial, "owner=caller program=new", "fails"),
            (Stage::Trial, "owner=other order=try program=new", "fails"),
            (Stage::Trial, "", "fails"),
            (Stage::Installed, "owner=caller installed=yes program=installed", "passes"),
            (Stage::Installed, "owner=caller order=install installed=yes program=installed", "waits"),
            (Stage::Installed, "owner=caller installed=yes", "waits"),
            (Stage::Installed, "owner=caller program=installed", "fails"),
            (Stage::Installed, "", "fails"),
            (Stage::Back, "owner=caller order=back ended=told", "waits"),
            (Stage::Back, "owner=caller ended=told", "passes"),
            (Stage::Back, "", "passes"),
        ] {
            let answer = Answer::parse(&status.replace(' ', "\n"));
            assert_eq!(outcome(process(&answer, stage)), want, "{stage:?} {status}");
        }
    }

    #[test]
    fn a_busy_store_has_caught_up_once_all_have_passed_the_first_look() {
        let look = |applied: [Option<u64>; 2], leads: bool| {
            let server = |(name, applied): (&str, Option<u64>)| Server {
                name: name.into(),
                answers: applied.is_some(),
                leads: leads && name == "a",
                applied,
                ..Server::default()
            };
            Vec::from_iter(["a", "b"].into_iter().zip(applied).map(server))
        };

        let mut mark = None;
        for (servers, want) in [
            (look([Some(5), Some(5)], false), "waits"),
            (look([Some(10), None], true), "waits"),
            (look([Some(20), Some(9)], true), "waits"),
            (look([Some(30), Some(28)], true), "passes"),
        ] {
            assert_eq!(outcome(store(&servers, &["a".into(), "b".into()], &mut mark)), want);
        }
    }

    #[test]
    fn only_a_problem_that_is_new_holds_the_upgrade_up() {
        let problem = |cause, kind: &str, name: &str| {
            let object = Object::new(kind, (kind != "Node").then_some("shop"), name);
            Problem { step: Step::broken(cause, object, "It is broken."), affected: Vec::new() }
        };
        let with = |verdict, problem: Problem| Problem { step: Step { verdict, ..problem.step }, ..problem };
        let before = vec![problem("crash", "Deployment", "web"), problem("disk-full", "Node", "a")];
        let known = KnownProblems::new(&Overview::new(before, Vec::new()), &["job-failed".into()]);

        for (now, want) in [
            (problem("not-ready", "Deployment", "web"), "passes"),
            (problem("crash", "Deployment", "db"), "waits"),
            (problem("disk-full", "Node", "a"), "passes"),
            (problem("dns-unresponsive", "Node", "a"), "waits"),
            (problem("job-failed", "Job", "nightly"), "passes"),
            (problem("ca-expiring", "Node", "b"), "passes"),
            (with(Verdict::Unknown, problem("unchecked", "Node", "b")), "waits"),
            (with(Verdict::Waiting, problem("rollout", "Deployment", "db")), "passes"),
        ] {
            assert_eq!(
                outcome(known.check(&Overview::new(vec![now.clone()], Vec::new()), Stage::Trial)),
                want,
                "{now:?}"
            );
        }
        assert_eq!(
            outcome(known.check(&Overview::new(Vec::new(), vec!["pods".into()]), Stage::Trial)),
            "waits"
        );
    }

    #[test]
    fn ignoring_a_problem_is_advised_only_while_it_can_stop_the_upgrade() {
        let step = Step::broken("crash", Object::new("Deployment", Some("shop"), "web"), "It exits.");
        let now = Overview::new(vec![Problem { step, affected: Vec::new() }], Vec::new());

        for (stage, is_advised) in [(Stage::Trial, true), (Stage::Installed, false)] {
            let Err(Pending(text)) = KnownProblems::default().check(&now, stage) else { panic!("{stage:?}") };
            assert!(text.contains("It exits."), "{text}");
            assert_eq!(text.contains("--ignore crash"), is_advised, "{text}");
        }
    }

    #[test]
    fn a_workload_that_was_broken_stays_known_when_its_pods_are_replaced() {
        let object = |id: &str| {
            let (kind, name) = id.split_once('/').unwrap();
            Object::new(kind, (kind != "Node").then_some("shop"), name)
        };
        let overview = |origin: &str, affected: &str| {
            let step = Step::broken("crash", object(origin), "It exits.");
            let affected = affected.split(' ').map(object).collect();
            Overview::new(vec![Problem { step, affected }], Vec::new())
        };
        let known = KnownProblems::new(&overview("Job/nightly-1", "CronJob/nightly Pod/nightly-1-a"), &[]);
        assert!(known.texts[0].contains("CronJob shop/nightly"), "{:?}", known.texts);

        for (origin, affected, want) in [
            ("Job/nightly-2", "CronJob/nightly Pod/nightly-2-a", "passes"),
            ("Pod/nightly-2-a", "CronJob/nightly", "passes"),
            ("Pod/nightly-2-a", "CronJob/nightly Deployment/web", "waits"),
            ("Pod/alone", "Pod/alone", "waits"),
            ("Node/a", "CronJob/nightly", "waits"),
        ] {
            assert_eq!(
                outcome(known.check(&overview(origin, affected), Stage::Trial)),
                want,
                "{origin} {affected}"
            );
        }
    }
}
