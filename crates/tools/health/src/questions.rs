//! The answers of `why` about one subject, with what only the checks of the whole cluster know.

use client::JsonApi;
use membership::members::{self, Server};
use tokio::time::Instant;
use why::{Answer, Error, Object, Options, Question, Step, Verdict};

use crate::absence::down_nodes;
use crate::findings::Findings;
use crate::limits::{self, Limit};
use crate::node::Node;
use crate::{clocks, disks, servers};

const MISSING_SERVICE: &str = "missing-service";

/// As [`why::ask`], but it waits for no node that is known to be down, and names a limit or a clock that explains the
/// answer.
pub async fn ask(client: &kube::Client, question: &Question, options: Options) -> Result<Answer, Error> {
    let api = crate::api(client);
    let answer = Box::pin(why::ask_avoiding(client, question, options, &down_nodes(client).await)).await;

    // A Service that gets no address is not created at all.
    let lacks_service = match &answer {
        Ok(answer) => answer.steps.iter().any(|step| step.cause == Some(MISSING_SERVICE)),
        Err(error) => matches!(error, Error::NotFound(object) if object.kind == "Service"),
    };
    let reached = match (&answer, lacks_service) {
        (_, true) => run_out(&limits::service_addresses(&api).await.unwrap_or_default()),
        (Ok(answer), _) => of_reachable_node(client, answer).await.unwrap_or_default(),
        _ => Vec::new(),
    };

    let steps = match answer {
        answer if reached.is_empty() => return answer,
        Err(Error::NotFound(id)) => {
            vec![Step::broken(MISSING_SERVICE, id.clone(), format!("{id} does not exist."))]
        }
        answer => answer?.steps,
    };
    Ok(Answer { verdict: Verdict::Broken, steps: [reached, steps].concat() })
}

fn run_out(limits: &[Limit]) -> Vec<Step> {
    limits.iter().filter(|limit| limit.has_run_out()).map(Limit::step).collect()
}

/// The full neighbour tables and the wrong clock of the node that the answer is about, if it has found that node to work.
async fn of_reachable_node(client: &kube::Client, answer: &Answer) -> Option<Vec<Step>> {
    let Object { name, .. } = &answer.steps.first().filter(|step| step.object.kind == "Node")?.object;
    if answer.verdict != Verdict::Ok {
        return None;
    }

    let api = &crate::api(client);
    let nodes = Node::list(api).await.ok()?;
    let own = nodes.iter().find(|node| node.name() == name)?;
    let mut requests = Vec::new();
    for node in nodes.iter().filter(|node| node.kernel() == own.kernel() && node.has_readiness("True")) {
        requests.push(async move {
            (node, limits::ask_for_neighbours(api, node.name()).await.unwrap_or_default())
        });
    }
    let mut steps = run_out(&limits::neighbour_tables(&futures::future::join_all(requests).await));
    steps.extend(wrong_clock(api, own).await);
    Some(steps)
}

/// Compares a node's clock with the servers' clocks, as far as the caller may read them.
async fn wrong_clock(api: &JsonApi, node: &Node) -> Option<Step> {
    let asked = Instant::now();
    let mut readings = servers::clocks(&api.get_as::<Vec<Server>>(members::PATH).await.ok()?, asked);
    readings.extend(disks::ask_for_summary(api, node.name()).await.1);

    let mut findings = Findings::default();
    clocks::add(&mut findings, &readings, std::slice::from_ref(node), &[]);
    findings.problems.into_iter().map(|problem| problem.step).find(|step| step.object == node.id())
}
