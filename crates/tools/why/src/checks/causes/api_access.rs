//! A container that the API server does not let in.

use super::Subject;
use crate::answer::{Object, Step};
use crate::checks::roles::{self, Access};
use crate::facts::Flow;
use crate::json::{Json, Read};
use crate::words::between;

const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

fn account(subject: &Subject<'_>) -> Object {
    subject.pod.beside("ServiceAccount", subject.pod.text("spec.serviceAccountName"))
}

pub fn no_token(subject: &Subject<'_>) -> Flow {
    if subject.inputs.mount_at(TOKEN).is_some()
        || !subject.output.says(&["kubernetes.io/serviceaccount", "in-cluster config"])
    {
        return Ok(());
    }

    let place = if subject.pod.has("spec.automountServiceAccountToken") {
        &subject.source
    } else {
        &account(subject)
    };
    let text = format!("Container {} has no token for the API: {place} turns it off.", subject.name());
    subject.flaw("no-token", text).fix("Set automountServiceAccountToken: true in the pod.").end()
}

pub fn forbidden(subject: &Subject<'_>) -> Flow {
    for access in subject.output.saying(&["system:serviceaccount:"]).into_iter().filter_map(refused_access) {
        roles::denial(subject.chain.facts, &account(subject), &access)?.map_or(Ok(()), Step::end)?;
    }
    Ok(())
}

/// The request that the API server's refusal describes.
fn refused_access(line: &str) -> Option<Access> {
    let line = line.replace('\\', "");
    Some(Access {
        verb: between(&line, "\" cannot ", " ")?.to_owned(),
        resource: between(&line, " resource \"", "\"")?.to_owned(),
        group: between(&line, "API group \"", "\"")?.to_owned(),
        namespace: between(&line, "in the namespace \"", "\"").unwrap_or_default().to_owned(),
        name: line
            .split_once("\" is forbidden")
            .and_then(|(before, _)| before.rsplit('"').next())
            .unwrap_or_default()
            .to_owned(),
    })
}
