//! The part of the status that sums up the list of problems.

use serde::Serialize;
use terminal::print_line;
use why::Verdict;

use super::LOCAL_CAUSE;

const CAUSES_SHOWN: usize = 10;

#[derive(Serialize)]
pub struct Broken {
    /// The first line of the text.
    #[serde(skip)]
    verdict: String,
    pub summary: String,
    causes: Vec<Cause>,
}

#[derive(Default, Serialize)]
struct Cause {
    certain: bool,
    text: String,
    affects: String,
    /// Such as `the Compose project blog`.
    #[serde(skip_serializing_if = "Option::is_none")]
    deployer: Option<String>,
    /// For unfinished work and paused settings: how to continue it, and how to take it back.
    #[serde(skip)]
    advice: Vec<String>,
}

impl Broken {
    pub fn of(report: &health::Report) -> Broken {
        let causes = Vec::from_iter(report.problems().map(|problem| Cause {
            certain: problem.step.verdict == Verdict::Broken,
            text: problem.step.text.clone(),
            affects: if problem.affected.is_empty() { String::new() } else { problem.affected_text() },
            deployer: problem.step.deployer.as_ref().map(|deployer| deployer.name.clone()),
            advice: advice(&problem.step),
        }));

        let scope = if report.overview.unread.is_empty() { "" } else { " in what you may read" };
        let is_local = report.problems().all(|problem| problem.step.cause == Some(LOCAL_CAUSE));
        let summary = match causes.len() {
            0 => format!("nothing{scope}"),
            count if is_local => {
                format!("{}{scope}, found by the checks above", terminal::count(count, "cause"))
            }
            1 => format!("1 cause{scope}; isopod why explains it"),
            count => format!("{count} causes{scope}; isopod why explains them"),
        };
        Broken { verdict: verdict(&causes, scope, is_local), summary, causes }
    }

    pub fn print(&self) {
        print_line!("{}", self.verdict);
        for Cause { certain, text, affects, deployer, advice } in self.causes.iter().take(CAUSES_SHOWN) {
            let mark = if *certain { "FAIL" } else { "?" };
            print_line!("  {mark:<6}{text}");
            if !affects.is_empty() {
                let origin =
                    deployer.as_ref().map(|name| format!(" The cause is in {name}.")).unwrap_or_default();
                print_line!("        Affects {affects}.{origin}");
            }
            advice.iter().for_each(|line| print_line!("        {line}"));
        }
        if self.causes.len() > CAUSES_SHOWN {
            print_line!("  and {} more", self.causes.len() - CAUSES_SHOWN);
        }
    }
}

fn advice(step: &why::Step) -> Vec<String> {
    if !step.is_unfinished_work() && step.cause != Some(health::PAUSED_SETTING) {
        return Vec::new();
    }

    let undo = step.undo_command.iter().map(|command| format!("To undo it instead: {command}"));
    let abandon = step.abandon.iter().map(|command| format!("To give it up instead: {command}"));
    step.fix.iter().cloned().chain(undo).chain(abandon).collect()
}

/// `is_local` is true if only the checks on this machine see the problems, so that `isopod why` would not.
fn verdict(causes: &[Cause], scope: &str, is_local: bool) -> String {
    let advice = match causes.len() {
        0 => return format!("The cluster is healthy{scope}."),
        _ if is_local => "",
        1 => "; isopod why explains it",
        _ => "; isopod why explains them",
    };

    let verb = if causes.iter().any(|cause| cause.certain) { "has" } else { "may have" };
    format!("The cluster {verb} {}{scope}{advice}.", terminal::count(causes.len(), "problem"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verdict_tells_health_from_doubt_and_from_faults() {
        let cause = |certain| Cause { certain, ..Cause::default() };

        assert_eq!(verdict(&[], "", true), "The cluster is healthy.");
        assert_eq!(verdict(&[cause(false)], "", true), "The cluster may have 1 problem.");
        assert_eq!(
            verdict(&[cause(false), cause(true)], "", false),
            "The cluster has 2 problems; isopod why explains them."
        );
    }
}
