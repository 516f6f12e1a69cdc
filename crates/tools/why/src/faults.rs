//! The causes of the faults with which a command ends.

use std::collections::BTreeSet;
use std::time::Duration;

use application::verdict::Fault;
use client::JsonApi;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};

use crate::answer::{Options, Question, Step, Verdict};
use crate::chain::Chain;
use crate::checks::verdicts;
use crate::facts::{Facts, Stop};
use crate::fetch;

/// How many failing objects are examined. More would bury the command's next steps.
const OBJECTS_MAX: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
const OPTIONS: Options = Options { probe: true };

/// The lines that `isopod why` prints about the causes of these faults. The command has its own way back, so none is
/// advised. A cause that cannot be found in time is left out.
pub fn explain(api: JsonApi, mut faults: Vec<Fault>) -> BoxFuture<'static, Vec<String>> {
    let mut seen = BTreeSet::new();
    faults.retain(|fault| seen.insert(fault.object.clone()));
    faults.truncate(OBJECTS_MAX);

    let explaining = async move {
        let searches = faults.iter().map(|fault| tokio::time::timeout(TIMEOUT, causes(api.kube(), fault)));
        let steps = join_all(searches).await.into_iter().flatten().flatten();

        let mut texts: Vec<String> =
            steps.map(|step| Step { undo_command: None, ..step }.to_string()).collect();
        texts.dedup();
        texts.iter().flat_map(|text| text.lines()).map(str::to_owned).collect()
    };
    explaining.boxed()
}

/// A port's fault is explained from the fault itself, because only the command knows what the page answered before.
async fn causes(client: &kube::Client, fault: &Fault) -> Vec<Step> {
    let Some(port) = &fault.port else {
        let answer = crate::ask(client, &Question::Object((&fault.object).into()), OPTIONS).await;
        let steps = answer.map(|answer| answer.steps).unwrap_or_default();
        return steps.into_iter().filter(|step| step.verdict >= Verdict::Waiting).collect();
    };

    let check = |facts: &Facts| match verdicts::explain(&Chain::new(facts), fault, port) {
        Err(Stop::Wanted) => None,
        step => Some(step.into_iter().collect()),
    };
    let facts = &mut Facts::new(OPTIONS);
    let mut steps: Vec<Step> = fetch::until_known(client, facts, check).await.unwrap_or_default();
    for step in &mut steps {
        crate::changes::add_edited_files(client, facts, step).await;
    }
    steps
}
