//! `isopod why`: explains why something in a cluster does not work. It follows a *chain* of objects, such as Ingress,
//! Service and pod, to the first broken link, and names the cause and a fix.
//!
//! The `checks` are pure: they follow a `chain` through the `facts` (the API responses fetched so far), and note which
//! facts they still need. `fetch` gets the missing facts with the caller's credentials, and the checks run again until
//! nothing is missing. So RBAC alone decides what an answer can hold. `overview` checks every object and groups the
//! results, `changes` adds who last changed the broken object, and `text` prints the answer.
//!
//! The crate `application` says which objects belong together and who deploys them: see `checks/applications` and
//! `checks/deployers`. `secrets` decides which values no answer shows.
//!
//! The checks call the components' own decisions, such as the scheduler's filters. Only the `browser` goes past the
//! API server: it requests URLs, without credentials.
//!
//! `checks/causes` holds the rules about a container's `inputs` (variables and mounts) and its node's `reports`. The
//! rules name only confirmed causes, and a log alone never counts as a problem. `changes` names the latest changes
//! since the last healthy pod. `tests/cases.txt` is the table of broken clusters and their healthy counterparts.
//!
//! # Cost
//!
//! An overview reads the text of each pod, workload, Service and node once. An object is `settled` if a few fields show
//! that it has reached its goal. The overview decodes and checks all objects that are not settled, and a bounded number
//! of the settled objects, which take `turns`. A `table` finds related objects by owner and label. Events are read only
//! for the objects whose checks ask for them.
//!
//! # Invariants
//!
//! - The crate changes nothing in the cluster.
//! - An object that could not be read counts as unknown, never as absent.

#![forbid(unsafe_code)]

mod answer;
mod browser;
mod chain;
mod changes;
mod checks;
mod facts;
mod faults;
mod fetch;
mod host_files;
mod inputs;
mod json;
mod kinds;
mod names;
mod overview;
mod reports;
mod secrets;
mod settled;
mod table;
#[cfg(test)]
mod tests;
mod text;
mod together;
mod turns;
pub mod words;

pub use answer::{
    Absence, AbsentNodes, Answer, DeployedBy, Depth, Error, Log, Object, Options, Overview, Problem,
    Question, Step, Verdict,
};
pub use checks::node::{MORE_POD_RANGES, NO_POD_RANGE};
pub use checks::silence::is_ignored;
pub use checks::verdicts::UNFINISHED_RESTORE;
pub use faults::explain;
pub use overview::OTHER_NAMESPACES;
pub use together::{Group, merge_nodes};
pub use turns::Turns;

use std::collections::BTreeSet;

use crate::chain::{Chain, needed};
use crate::facts::{Facts, Flow, Stop};
use crate::names::Meanings;

/// Answers `question`: follows the chain of objects from the question's subject to the first broken link.
pub async fn ask(client: &kube::Client, question: &Question, options: Options) -> Result<Answer, Error> {
    answer(client, question, Facts::new(options)).await
}

/// Like [`ask`], but a request to a pod on one of the nodes named in `down` fails at once, without being sent.
pub async fn ask_avoiding(
    client: &kube::Client,
    question: &Question,
    options: Options,
    down: &BTreeSet<String>,
) -> Result<Answer, Error> {
    let mut facts = Facts::new(options);
    facts.avoided.clone_from(down);
    answer(client, question, facts).await
}

async fn answer(client: &kube::Client, question: &Question, mut facts: Facts) -> Result<Answer, Error> {
    let mut survey = overview::Survey::default();
    let mut answer =
        fetch::until_known(client, &mut facts, |facts| follow(facts, question, &mut survey).transpose())
            .await??;
    changes::add(client, &mut facts, answer.steps.iter_mut().collect()).await;
    Ok(answer)
}

/// Runs the checks for `question` on `facts`, the API responses fetched so far. Returns `None` if more must be fetched
/// first. `survey` keeps the progress of checking a whole namespace between these calls.
fn follow(
    facts: &Facts,
    question: &Question,
    survey: &mut overview::Survey,
) -> Result<Option<Answer>, Error> {
    let mut chain = Chain::new(facts);
    let subject = match question {
        Question::Object(object) | Question::Connection { from: object, .. } => object.clone(),
        Question::Url { url, .. } => Object::new("URL", None, url),
        Question::Name { name, .. } => Object::new("Name", None, name),
    };

    let flow = match question {
        Question::Object(object) => {
            checks::find(facts, object).and_then(|found| match checks::is_active_namespace(found) {
                true => survey.namespace(&mut chain, found),
                false => checks::subject(&mut chain, found),
            })
        }
        Question::Url { url, namespace } => {
            let flow = needed(checks::url::check(&mut chain, url, namespace));
            let flow = checks::dangling::drop_impossible_advice(facts, flow);
            checks::deployers::advise(&chain, &serde_json::Value::Null, flow)
        }
        Question::Connection { from, to } => {
            let flow = needed(checks::connection::check(&mut chain, from, to));
            let flow = checks::dangling::drop_impossible_advice(facts, flow);
            checks::deployers::advise(&chain, &serde_json::Value::Null, flow)
        }
        Question::Name { name, namespace, elsewhere } => names::resolve(facts, name, namespace, *elsewhere)
            .and_then(|meanings| follow_all(&mut chain, &meanings, survey)),
    };

    match flow {
        Err(Stop::Wanted) => Ok(None),
        Err(Stop::Error(error)) => Err(*error),
        flow => {
            let mut answer = chain.answer(flow, &subject);
            answer.steps.dedup();
            Ok(Some(answer))
        }
    }
}

/// Checks `meanings`, the objects, applications and namespaces that a name which the user has given without a kind may
/// stand for, and merges the findings into `chain`.
fn follow_all(chain: &mut Chain<'_>, meanings: &Meanings<'_>, survey: &mut overview::Survey) -> Flow {
    let mut ask = |chain: &mut Chain<'_>, question: &Question| -> Flow {
        let answer = follow(chain.facts, question, survey).map_err(|error| Stop::Error(Box::new(error)))?;
        chain.merge(answer.ok_or(Stop::Wanted)?.steps);
        Ok(())
    };
    let (namespaces, others): (Vec<_>, Vec<_>) =
        meanings.questions.iter().partition(|one| names::is_namespace(one));

    others.into_iter().try_for_each(|question| ask(chain, question))?;
    for application in &meanings.applications {
        checks::applications::check(chain, application)?;
    }
    for question in namespaces {
        ask(chain, question)?;
        checks::applications::check_presence(chain, names::namespace_of(question).unwrap_or_default())?;
    }

    // The check of an application looks closer than the check of its namespace, so drop the namespace's "ok" step.
    if !meanings.applications.is_empty() {
        chain.steps.retain(|step| step.verdict != Verdict::Ok || step.object.kind != kinds::NAMESPACE.name);
    }
    Ok(())
}

/// Returns everything that is broken in `namespace`, or with `None` in the whole cluster, grouped by cause. A caller
/// who may not list the pods of all namespaces gets the client's default namespace instead of the cluster.
///
/// Each call lists every kind that it needs once, so call it every few seconds at most. It sends no request to the
/// nodes named in `down`.
pub async fn broken(
    client: &kube::Client,
    namespace: Option<&str>,
    options: Options,
    down: &BTreeSet<String>,
) -> Result<Overview, Error> {
    let mut facts = Facts::for_overview(options);
    facts.avoided.clone_from(down);
    survey(client, namespace, &mut facts, &mut Turns::default()).await
}

/// A cache that several overviews of the whole cluster share. It starts empty, and each overview fetches only the
/// objects that are not in it yet.
pub struct Cluster(Facts);

impl Cluster {
    /// Creates an empty cache. `absent` has the nodes whose kubelets the caller has found not to answer; no overview
    /// waits for these nodes.
    pub fn new(absent: &AbsentNodes) -> Cluster {
        let mut facts = Facts::for_overview(Options::default());
        facts.absent.clone_from(absent);
        facts.avoided = absent.keys().cloned().collect();
        facts.has_tried_kubelets = true;
        Cluster(facts)
    }

    /// Like [`broken`] for the whole cluster. Problems that follow from the loss of a machine are listed under that
    /// machine. `turns` remembers which healthy-looking objects are checked closely next. `depth` says whether the
    /// checks also read logs, and connect to pods.
    pub async fn overview(
        &mut self,
        client: &kube::Client,
        depth: Depth,
        turns: &mut Turns,
    ) -> Result<Overview, Error> {
        self.0.options.probe = depth != Depth::Objects;
        self.0.is_for_others = depth != Depth::Connections;
        survey(client, None, &mut self.0, turns).await
    }
}

/// Finds everything that is broken in `namespace`, or with `None` in the whole cluster, and adds to these problems the
/// changes that are suspected of causing them. `turns` remembers which healthy-looking objects are checked closely
/// next.
async fn survey(
    client: &kube::Client,
    namespace: Option<&str>,
    facts: &mut Facts,
    turns: &mut Turns,
) -> Result<Overview, Error> {
    let mut survey = overview::Survey::with_turns(std::mem::take(turns));
    let fallback = client.default_namespace();
    let overview =
        fetch::until_known(client, facts, |facts| survey.advance(facts, namespace, fallback)).await;
    *turns = survey.turns;

    let mut overview = overview?;
    if let Some(name) = namespace.filter(|name| !name.is_empty())
        && matches!(facts.get(kinds::NAMESPACE, "", name), Ok(None))
    {
        return Err(Error::NotFound(Object::new(kinds::NAMESPACE.name, None, name)));
    }

    changes::add(client, facts, overview.problems.iter_mut().map(|problem| &mut problem.step).collect())
        .await;
    Ok(overview)
}
