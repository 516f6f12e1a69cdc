//! Makes one problem of the same fault on many nodes, because it has one cause, such as a switch. Pure.

use std::collections::BTreeMap;

use erased::Sort;
use jiff::{SignedDuration, Timestamp};

use crate::answer::{Object, Problem, Step};
use crate::chain::step;
use crate::kinds::NODE;
use crate::words::span;

/// The problems of fewer nodes stay apart, each with its own advice.
const GROUP_MIN: usize = 3;
/// Nodes fell silent together if each did within this time of another one. A node counts as silent up to a minute
/// before its condition shows that.
const OUTAGE_GAP_MAX: SignedDuration = SignedDuration::from_mins(2);
const NODE_DOWN: &str = "node-down";

/// The problems of several nodes that have become one.
pub struct Group {
    /// The problem that stands for them. It has the cause and the object of the first member.
    pub problem: Problem,
    /// The single problems, in the order of their nodes' names.
    pub members: Vec<Step>,
}

impl Group {
    /// Whether its nodes are down, as opposed to running with a fault.
    pub fn is_outage(&self) -> bool {
        self.problem.step.cause == Some(NODE_DOWN)
    }

    /// The names of its nodes, on one line.
    pub fn names(&self) -> String {
        terminal::names(self.members.iter().map(|member| &member.object.name))
    }
}

/// Replaces the like problems of several nodes by one, at the place of the first, and returns these groups.
pub fn merge_nodes(problems: &mut Vec<Problem>, now: Timestamp) -> Vec<Group> {
    let mut alike = BTreeMap::<_, Vec<usize>>::new();
    for (position, Problem { step, .. }) in
        problems.iter().enumerate().filter(|(_, one)| may_be_shared(&one.step))
    {
        alike.entry((step.cause, step.verdict, pattern(step))).or_default().push(position);
    }

    let since = |position: &usize| problems[*position].step.since.unwrap_or(now);
    let mut sets = Vec::new();
    for mut positions in alike.into_values() {
        positions.order_by_key(since);
        let runs = positions
            .chunk_by(|earlier, later| since(later).duration_since(since(earlier)) <= OUTAGE_GAP_MAX);
        sets.extend(runs.filter(|run| run.len() >= GROUP_MIN).map(<[usize]>::to_vec));
    }

    let mut places: Vec<Option<Problem>> = problems.drain(..).map(Some).collect();
    let mut groups = Vec::new();
    for positions in sets {
        let group = merge(positions.iter().filter_map(|position| places[*position].take()).collect(), now);
        places[positions.into_iter().min().unwrap_or_default()] = Some(group.problem.clone());
        groups.push(group);
    }
    problems.extend(places.into_iter().flatten());
    groups
}

/// Each machine's disks and memory are its own, so one more that runs full is news.
fn may_be_shared(step: &Step) -> bool {
    let cause = step.cause.unwrap_or_default();
    let is_own = cause.starts_with("disk-")
        || cause.ends_with("-pressure")
        || ["newer-files", "node-cordoned"].contains(&cause);
    step.object.kind == NODE.name && !is_own
}

/// The words of a finding without the node's name, addresses, times and other numbers. Empty for a node that is down,
/// as its words depend only on how far the cluster has noticed that.
fn pattern(step: &Step) -> String {
    if step.cause == Some(NODE_DOWN) {
        return String::new();
    }

    let lines = [&step.text].into_iter().chain(&step.evidence);
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '-' && c != '.'));
    let is_common =
        |word: &&str| word.trim_end_matches('.') != step.object.name && !word.contains(char::is_numeric);
    words.filter(is_common).map(|word| word.trim_end_matches('s')).collect()
}

fn merge(mut problems: Vec<Problem>, now: Timestamp) -> Group {
    problems.order_by(|a, b| a.step.object.cmp(&b.step.object));
    let (members, affected): (Vec<Step>, Vec<Vec<Object>>) =
        problems.into_iter().map(|problem| (problem.step, problem.affected)).unzip();
    let mut affected = affected.concat();
    affected.extend(members.iter().map(|member| member.object.clone()));
    affected.sort();
    affected.dedup();

    let (first, number) = (&members[0], members.len());
    let names = terminal::names(members.iter().map(|member| &member.object.name));
    let since = members.iter().filter_map(|member| member.since).min();
    let described = if first.cause == Some(NODE_DOWN) {
        let ago = since.map(|since| format!(" {} ago", span(now.duration_since(since)))).unwrap_or_default();
        step(first.verdict, first.object.clone(), format!("{number} nodes fell silent together{ago}: {names}.")).fix(
            "Check what they share: a network, a switch, a power supply or a host. If one stays down, or had a pod's \
             data, ask isopod why about that node or pod.",
        )
    } else {
        let text = format!("{number} nodes have the same problem: {names}. For example: {}", first.text);
        Step { fix: first.fix.clone(), ..step(first.verdict, first.object.clone(), text) }
    };

    // The evidence of nodes that run is alike, but a dead machine may have had a server or a volume.
    let telling = if first.cause == Some(NODE_DOWN) { &members[..] } else { &members[..1] };
    let mut evidence: Vec<&String> = telling.iter().flat_map(|member| &member.evidence).collect();
    evidence.dedup();
    let step = Step { cause: first.cause, since, ..described.with(evidence) };
    Group { problem: Problem { step, affected }, members }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(cause: &'static str, node: &str, minutes_ago: Option<i64>, evidence: &str) -> Problem {
        let since = minutes_ago.map(|minutes| Timestamp::UNIX_EPOCH - SignedDuration::from_mins(minutes));
        let id = Object::new("Node", None, node);
        let step =
            Step::broken(cause, id.clone(), format!("{id} is faulty.")).with([evidence]).fix("Start it.");
        Problem {
            step: Step { since, ..step },
            affected: vec![Object::new("Deployment", Some("shop"), "web")],
        }
    }

    fn texts(mut problems: Vec<Problem>) -> Vec<String> {
        merge_nodes(&mut problems, Timestamp::UNIX_EPOCH);
        problems.into_iter().map(|problem| problem.step.text).collect()
    }

    #[test]
    fn an_outage_is_one_short_problem_with_all_that_it_affects() {
        let mut problems: Vec<_> =
            (100..1100).map(|number| problem(NODE_DOWN, &format!("rack-{number}"), Some(5), "")).collect();
        merge_nodes(&mut problems, Timestamp::UNIX_EPOCH);

        let [only] = &problems[..] else { panic!("{}", problems.len()) };
        let text = only.as_step().to_string();
        assert!(
            text.starts_with("FAIL  1000 nodes fell silent together 5 minutes ago: rack-100, "),
            "{text}"
        );
        assert!(
            text.contains("Affects Deployment shop/web and 1000 Nodes.") && text.contains("switch"),
            "{text}"
        );
        assert!(text.len() < 400 && !text.contains("Start it"), "{text}");
    }

    #[test]
    fn only_nodes_that_fell_silent_at_about_one_time_are_together() {
        let down = |node, minutes_ago| problem(NODE_DOWN, node, minutes_ago, "");
        let found = texts(vec![down("old", Some(600)), down("c", None), down("a", Some(1)), down("b", None)]);
        assert_eq!(found, ["Node old is faulty.", "3 nodes fell silent together 60 seconds ago: a, b, c."]);

        assert_eq!(texts(vec![down("a", Some(1)), down("b", Some(1)), down("c", Some(30))]).len(), 3);
    }

    #[test]
    fn running_nodes_share_a_problem_only_if_its_evidence_agrees() {
        for (cause, evidence, count) in [
            (
                "node-not-ready",
                ["dial a at 10.0.0.1: refused", "dial b at 10.0.0.2: refused", "dial c at 10.0.0.3: refused"],
                1,
            ),
            ("node-not-ready", ["no network", "no network", "no runtime"], 3),
            ("disk-full", ["", "", ""], 3),
        ] {
            let problems = ["a", "b", "c"]
                .into_iter()
                .zip(evidence)
                .map(|(node, line)| problem(cause, node, None, line));
            assert_eq!(texts(problems.collect()).len(), count, "{evidence:?}");
        }
    }
}
