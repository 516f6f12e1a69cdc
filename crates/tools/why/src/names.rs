//! What a bare name stands for.

use std::collections::BTreeSet;

use application::Application;
use serde_json::Value;

use crate::answer::{Error, Object, Question};
use crate::checks;
use crate::facts::{Facts, Flow, Optional, Stop};
use crate::json::{Json, Read};
use crate::kinds::*;
use crate::words::{is_similar, list};

const MEANINGS_MAX: usize = 10;

/// The kinds that people usually mean, from the pod outwards.
fn usual_kinds() -> Vec<Kind<'static>> {
    [POD]
        .into_iter()
        .chain(WORKLOADS)
        .chain([SERVICE, INGRESS, GATEWAY, CLAIM, AUTOSCALER])
        .chain(ROUTES)
        .collect()
}

fn question(kind: Kind<'_>, object: &Value) -> Question {
    Question::Object(object.beside(&format!("{}.{}", kind.plural, kind.group), object.name()))
}

/// Everything that one name stands for.
pub struct Meanings<'a> {
    pub questions: Vec<Question>,
    pub applications: Vec<&'a Application>,
}

/// Everything of this name, in the nearest place that has any.
pub fn resolve<'a>(facts: &'a Facts, name: &str, namespace: &str, elsewhere: bool) -> Flow<Meanings<'a>> {
    if let Some((kind, name)) = name.split_once('/') {
        return application(facts, Object::new(kind, Some(namespace), name), elsewhere);
    }

    let scope = if elsewhere { "" } else { namespace };
    let own = usual_kinds().into_iter().map(|kind| (kind, namespace));
    let mut found = named(facts, own, name)?;
    if found.is_empty() {
        found = named(facts, [(NAMESPACE, ""), (NODE, "")], name)?;
    }
    if found.is_empty() {
        found.extend(site(facts, name, namespace)?);
    }

    let mut similar: Vec<Object> = vec![];
    if found.is_empty() {
        facts.prefetch(usual_kinds(), scope)?;
        for kind in usual_kinds() {
            let all = facts.list(kind, scope).optional()?.unwrap_or_default();
            found.extend(
                all.iter().filter(|object| object.name() == name).map(|object| question(kind, object)),
            );
            similar.extend(
                all.iter().filter(|object| is_similar(object.name(), name)).map(|object| object.id()),
            );
        }
    }
    if found.is_empty() {
        found = named(facts, served_kinds(facts, namespace)?, name)?;
    }

    let mut applications = vec![];
    if found.is_empty() {
        applications = applications_named(facts, name, namespace, elsewhere)?;
    }
    for place in BTreeSet::from_iter(found.iter().filter_map(namespace_of)) {
        applications.extend(applications_named(facts, name, place, false)?);
    }
    for application in std::mem::take(&mut applications) {
        if adds_to_its_workload(facts, application)? {
            applications.push(application);
        }
    }

    if found.is_empty() && applications.is_empty() && name.contains(['.', ':']) {
        found.push(Question::Url { url: format!("http://{name}/"), namespace: namespace.into() });
    }

    if found.is_empty() && applications.is_empty() {
        let place = if elsewhere { String::new() } else { format!(" in namespace {namespace}") };
        let hint = if similar.is_empty() { String::new() } else { format!("; there is {}", list(similar)) };
        let text = format!("nothing that you may read is named {name:?}{place}{hint}");
        return Err(Stop::Error(Box::new(Error::Question(text))));
    }
    found.truncate(MEANINGS_MAX);
    Ok(Meanings { questions: found, applications })
}

/// An application without a deployer has the name of its workload, which is examined in any case.
fn adds_to_its_workload(facts: &Facts, application: &Application) -> Flow<bool> {
    let has_deployer = application.deployer.as_ref().is_some_and(|deployer| deployer.name.is_some());
    Ok(has_deployer
        || application
            .addresses
            .iter()
            .chain(&application.inner_addresses)
            .any(|address| address.url.is_some())
        || facts.unfinished()?.iter().any(|work| work.concerns(application)))
}

/// `application/NAME`, which is first of all kubectl's spelling of Argo CD's resource.
fn application(facts: &Facts, object: Object, elsewhere: bool) -> Flow<Meanings<'_>> {
    let namespace = object.namespace.as_deref().unwrap_or_default();
    let applications = match checks::find(facts, &object) {
        Ok(_) => vec![],
        Err(Stop::Wanted) => return Err(Stop::Wanted),
        Err(stop) => {
            let applications = applications_named(facts, &object.name, namespace, elsewhere)?;
            if applications.is_empty() && matches!(stop, Stop::Error(_)) {
                let place = if elsewhere { String::new() } else { format!(" in namespace {namespace}") };
                let text = format!("no application that you may read is named {:?}{place}", object.name);
                return Err(Stop::Error(Box::new(Error::Question(text))));
            }
            applications
        }
    };

    let questions = Vec::from_iter(applications.is_empty().then_some(Question::Object(object)));
    Ok(Meanings { questions, applications })
}

/// Those in `namespace`, or else those in other namespaces.
fn applications_named<'a>(
    facts: &'a Facts,
    name: &str,
    namespace: &str,
    elsewhere: bool,
) -> Flow<Vec<&'a Application>> {
    let listing = if elsewhere {
        facts.applications_widely(namespace)?
    } else {
        facts.applications(namespace).optional()?
    };
    let mut all = listing.map(|listing| listing.named(name)).unwrap_or_default();

    if all.iter().any(|application| application.namespace == namespace) {
        all.retain(|application| application.namespace == namespace);
    }
    all.truncate(MEANINGS_MAX);
    Ok(all)
}

/// Whether one of the [`Meanings`] is a whole namespace.
pub fn is_namespace(question: &Question) -> bool {
    matches!(question, Question::Object(object) if object.kind.split('.').next() == Some(NAMESPACE.plural))
}

/// The namespace that a question is about, or that has its object.
pub fn namespace_of(question: &Question) -> Option<&str> {
    match question {
        Question::Object(object) if is_namespace(question) => Some(&object.name),
        Question::Object(object) => object.namespace.as_deref(),
        _ => None,
    }
}

/// `places` are kinds, each with the namespace to look in.
fn named<'k>(
    facts: &Facts,
    places: impl IntoIterator<Item = (Kind<'k>, &'k str)>,
    name: &str,
) -> Flow<Vec<Question>> {
    // Collected first, so that all are asked for at once.
    let replies: Vec<_> =
        places.into_iter().map(|(kind, namespace)| (kind, facts.get(kind, namespace, name))).collect();
    let mut found = vec![];
    for (kind, reply) in replies {
        found.extend(reply.optional()?.flatten().map(|object| question(kind, object)));
    }
    Ok(found)
}

/// The URL of an Ingress's host.
fn site(facts: &Facts, host: &str, namespace: &str) -> Flow<Option<Question>> {
    let ingresses = facts.list_widely(INGRESS, namespace).optional()?.unwrap_or_default();
    Ok(ingresses.iter().find_map(|ingress| {
        let rule =
            ingress.list("spec.rules").iter().find(|rule| rule.text("host").eq_ignore_ascii_case(host))?;
        let scheme = if ingress.has("spec.tls") { "https" } else { "http" };
        let paths = rule
            .list("http.paths")
            .iter()
            .filter_map(|path| path.text("path").split(['(', '*', '[', '$']).next());
        let path = paths.min_by_key(|path| path.len()).unwrap_or_default().trim_start_matches('/');
        Some(Question::Url { url: format!("{scheme}://{host}/{path}"), namespace: namespace.into() })
    }))
}

/// Every kind whose objects are stored, with the namespace to look in.
fn served_kinds<'a>(facts: &'a Facts, namespace: &'a str) -> Flow<Vec<(Kind<'a>, &'a str)>> {
    let mut documents = vec![("", "v1", facts.path("/api/v1"))];
    for group in facts.path("/apis").optional()?.flatten().map(|all| all.list("groups")).unwrap_or_default() {
        let name = group.text("name");
        let version = group.text("preferredVersion.version");
        documents.push((name, version, facts.path(&format!("/apis/{name}/{version}"))));
    }

    let mut kinds = vec![];
    for (group, version, document) in documents {
        let resources =
            document.optional()?.flatten().map(|document| document.list("resources")).unwrap_or_default();
        for resource in resources.iter().filter(|resource| resource.texts("verbs").contains(&"watch")) {
            let kind = Kind::new(group, version, resource.text("name"), resource.text("kind"));
            kinds.push((kind, if resource.flag("namespaced") { namespace } else { "" }));
        }
    }
    Ok(kinds)
}
