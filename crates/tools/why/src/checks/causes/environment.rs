//! Variables that are missing, or do not hold what their author meant.

use std::sync::LazyLock;

use pod_report::Origin;
use regex::Regex;

use super::Subject;
use crate::facts::Flow;
use crate::inputs;
use crate::json::{Json, Read};
use crate::kinds::SERVICE;
use crate::words::{is_similar, pattern};

/// A Service named `redis` gives every pod `REDIS_PORT=tcp://…`, where programs expect a number.
pub fn service_link(subject: &Subject<'_>) -> Flow {
    let Some(variables) = &subject.report.variables else { return Ok(()) };

    for service in subject.chain.facts.list(SERVICE, subject.pod.namespace())? {
        let name = format!("{}_PORT", service.name().to_uppercase().replace('-', "_"));
        let url = format!("tcp://{}", service.text("spec.clusterIP"));
        let is_set = variables
            .iter()
            .any(|variable| variable.name == name && matches!(variable.origin, Origin::Service(_)));
        let is_rejected = subject.output.names(&name)
            || subject.output.names(&url) && !subject.output.says(super::output::NO_CONNECTION);
        if is_set && is_rejected {
            let text = format!(
                "{} sets {name} in container {} to a URL, {url}:…, not to a port number.",
                service.id(),
                subject.name()
            );
            let fix = format!("Set enableServiceLinks: false in the pod, or set {name} yourself.");
            return subject.flaw("service-variable", text).fix(fix).end();
        }
    }
    Ok(())
}

/// An argument that is a variable's name, which the program has got instead of its value.
pub fn unexpanded(subject: &Subject<'_>) -> Flow {
    for word in inputs::command(subject.spec) {
        let name = word.trim_matches(['$', '{', '}']);
        if word.starts_with('$') && subject.inputs.variable(name).is_some() && subject.output.names(word) {
            let text =
                format!("The command of container {} has {word}, but no shell expands it.", subject.name());
            return subject
                .flaw("no-shell", text)
                .fix("Run it through a shell: [sh, -c, 'the whole line'].")
                .end();
        }
    }
    Ok(())
}

/// The kubelet expands `$(NAME)` only if that variable comes earlier.
pub fn wrong_order(subject: &Subject<'_>) -> Flow {
    let variables = &subject.inputs.variables;
    for (index, variable) in variables.iter().enumerate().filter(|(_, variable)| variable.origin.is_none()) {
        let unescaped = variable.text().replace("$$", "");
        for (name, _) in unescaped.split("$(").skip(1).filter_map(|rest| rest.split_once(')')) {
            if variables.iter().position(|other| other.name == name) > Some(index) {
                let text =
                    format!("In {}, $({name}) stays as it is: {name} is defined after it.", variable.title());
                return subject.flaw("unexpanded-variable", text).fix(format!("Define {name} first.")).end();
            }
        }
    }
    Ok(())
}

/// A variable that the program demands by name, and that has no value.
pub fn unset(subject: &Subject<'_>) -> Flow {
    static DEMANDS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        [
            r"NAME\W+(?:environment |env |variable |parameter |is )*(?:not set|not defined|required|must be set)",
            r"(?i:must specify|must set|missing(?: required)? environment variable)\W+NAME",
        ]
        .map(|form| pattern(&form.replace("NAME", r"\b([A-Z][A-Z0-9]*_[A-Z0-9_]+)")))
    });

    let inputs = &subject.inputs;
    let lines = subject.output.complaints.iter();
    for demand in lines.flat_map(|line| DEMANDS.iter().filter_map(|form| form.captures(line))) {
        let name = &demand[1];
        let may_have_value = match inputs.variable(name) {
            Some(variable) => variable.value.as_deref() != Some(""),
            None => subject.report.variables.iter().flatten().any(|variable| variable.name == name),
        };
        if may_have_value || !inputs.has_all_variables || inputs.redact(name) != name {
            continue;
        }

        let similar = inputs.variables.iter().find(|other| is_similar(&other.name, name));
        let text = format!("Container {} demands the variable {name}, which has no value.", subject.name());
        return subject
            .flaw("missing-variable", text)
            .with(similar.map(|other| format!("It has {}.", other.title())))
            .fix(format!("Set {name} in its environment."))
            .end();
    }
    Ok(())
}

/// A remark on a Secret's value that ends with a newline, which neither a log nor kubectl shows.
pub fn trailing_newline(subject: &Subject<'_>) -> Option<String> {
    let mut secrets = subject.inputs.effective().into_iter().filter(|variable| variable.is_secret());
    let variable =
        secrets.find(|variable| variable.text().ends_with('\n') && variable.text().lines().count() == 1)?;
    Some(format!("The value of {} ends with a newline.", variable.title()))
}
