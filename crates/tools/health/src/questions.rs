//! The answers of `why` about one subject, with what only the checks of the whole cluster know.

use why::{Answer, Error, Object, Options, Question, Step, Verdict};

use crate::absence::down_nodes;
use crate::limits::{self, Limit};
use crate::node::Node;

const MISSING_SERVICE: &str = "missing-service";

/// As [`why::ask`], but it waits for no node that is known to be down, and names a limit that explains the answer.
pub async fn ask(client: &kube::Client, question: &Question, options: Options) -> Result<Answer, Error> {
    let api = crate::api(client);
    let answer = Box::pin(why::ask_avoiding(client, question, options, &down_nodes(client).await)).await;

    // A Service that gets no address is not created at all.
    let lacks_service = match &answer {
        Ok(answer) => answer.steps.iter().any(|step| step.cause == Some(MISSING_SERVICE)),
        Err(error) => matches!(error, Error::NotFound(object) if object.kind == "Service"),
    };
    let limits = match (&answer, lacks_service) {
        (_, true) => limits::service_addresses(&api).await.unwrap_or_default(),
        (Ok(answer), _) => of_reachable_node(client, answer).await.unwrap_or_default(),
        _ => Vec::new(),
    };
    let reached: Vec<Step> = limits.iter().filter(|limit| limit.has_run_out()).map(Limit::step).collect();

    let steps = match answer {
        answer if reached.is_empty() => return answer,
        Err(Error::NotFound(id)) => {
            vec![Step::broken(MISSING_SERVICE, id.clone(), format!("{id} does not exist."))]
        }
        answer => answer?.steps,
    };
    Ok(Answer { verdict: Verdict::Broken, steps: [reached, steps].concat() })
}

/// The neighbour tables of the node that the answer is about, if it has found that node to work.
async fn of_reachable_node(client: &kube::Client, answer: &Answer) -> Option<Vec<Limit>> {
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
    Some(limits::neighbour_tables(&futures::future::join_all(requests).await))
}
