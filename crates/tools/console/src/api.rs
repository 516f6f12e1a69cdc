//! All that the page can ask. Each question only reads, and the cluster authorizes it as the [`Viewer`].

use std::collections::HashMap;
use std::time::Duration;

use api::value::Read as _;
use application::FindError;
use client::Resource;
use client::path::segment;
use history::command::CommandError;
use http::StatusCode;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use serde_json::{Value, json};

use crate::reply::{self, Failure, Reply};
use crate::{applications, logs, manifest, map, objects, sites, storage, usage};

/// For an answer, or the beginning of a stream.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// Probes would run commands in pods.
const WHY: why::Options = why::Options { probe: false };

/// Who looks at the page.
pub struct Viewer {
    /// A client with the viewer's rights.
    pub cluster: kube::Client,
    /// The cluster's name for people.
    pub cluster_name: String,
    /// `None` on loopback, where the console only reads.
    pub login: Option<ViewerLogin>,
}

/// The login of a viewer of the published console.
pub struct ViewerLogin {
    pub name: String,
    pub may_restart: bool,
    /// Runs the update that a restart with a new image is.
    pub own_command: crate::restart::OwnCommand,
}

pub async fn answer(viewer: &Viewer, question: &str, query: &str) -> Result<Reply, Failure> {
    let cluster = &viewer.cluster;
    let parameters: HashMap<_, _> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let text = |name: &str| parameters.get(name).map_or("", String::as_str);
    let namespace = Some(text("namespace")).filter(|namespace| !namespace.is_empty());
    namespace.map(segment).transpose()?;
    let answering = async {
        match question {
            "cluster" => about(viewer).await,
            "applications" => Ok(reply::value(&applications::list(cluster, namespace).await?)),
            "verdicts" => Ok(reply::value(&applications::verdicts(cluster, namespace).await?)),
            "map" => Ok(reply::stream(map::watch(cluster, namespace).await?)),
            "problems" => {
                Ok(reply::value(&json!(health::check(cluster, namespace, WHY).await.map_err(of_why)?)))
            }
            "why" => {
                let question = why_question(text("kind"), namespace, text("name"));
                Ok(reply::value(&json!(health::ask(cluster, &question, WHY).await.map_err(of_why)?)))
            }
            "history" => history(cluster, query).await,
            "changes" => changes(cluster, text("namespace"), text("name")).await,
            "evidence" => kept(cluster, query).await,
            "logs" => {
                logs::read(cluster, text("namespace"), text("pod"), text("container"), text("previous")).await
            }
            "usage" => Ok(reply::value(&usage::sample(cluster, namespace).await?)),
            "disks" => Ok(reply::value(&storage::disks(cluster).await?)),
            "volumes" => Ok(reply::value(&storage::volumes(cluster, namespace).await?)),
            "sites" => Ok(reply::value(&json!(sites::list(cluster, namespace).await?))),
            "manifest" => {
                let yaml = manifest::current(cluster, text("kind"), namespace, text("name")).await?;
                Ok(reply::value(&json!({"yaml": yaml})))
            }
            _ => Err(Failure::new(StatusCode::NOT_FOUND, "no such question")),
        }
    };
    in_time(answering).await
}

/// Fails if the cluster takes too long for the work.
pub async fn in_time<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let late = |_| Failure::new(StatusCode::GATEWAY_TIMEOUT, "the API server does not answer");
    tokio::time::timeout(ANSWER_WITHIN, work).await.map_err(late)?
}

/// The kind `Application` stands for an application as a whole.
fn why_question(kind: &str, namespace: Option<&str>, name: &str) -> why::Question {
    match namespace.filter(|_| kind == "Application") {
        Some(namespace) => why::Question::Name {
            name: format!("application/{name}"),
            namespace: namespace.into(),
            elsewhere: false,
        },
        None => why::Question::Object(why::Object::new(kind, namespace, name)),
    }
}

fn of_why(error: why::Error) -> Failure {
    match error {
        why::Error::Api(error) => Failure::from(error),
        why::Error::NotFound(_) => Failure::new(StatusCode::NOT_FOUND, error),
        error => Failure::new(StatusCode::BAD_REQUEST, error),
    }
}

/// Which cluster it is, who the user is, and which namespaces there are to choose from.
async fn about(viewer: &Viewer) -> Result<Reply, Failure> {
    let cluster = &viewer.cluster;
    let reviews = kube::Api::<SelfSubjectReview>::all(cluster.clone());
    let review = reviews.create(&Default::default(), &SelfSubjectReview::default()).await?;
    let user = review.status.and_then(|status| status.user_info?.username);
    let namespaces = objects::get(cluster, Resource::new("", "v1", "namespaces").path(None)).await?.ok();
    let namespaces = namespaces.unwrap_or_default();
    let names = namespaces.list("items").iter().map(|item| item.text("metadata.name"));
    let pods = objects::get(cluster, Resource::new("", "v1", "pods").path(None) + "?limit=1").await?;
    Ok(reply::value(&json!({
        "name": viewer.cluster_name,
        "login": viewer.login.as_ref().map(|login| json!({"name": login.name, "mayRestart": login.may_restart})),
        "user": user,
        "namespaces": names.collect::<Vec<_>>(),
        "namespace": cluster.default_namespace(),
        "seesAll": pods.is_ok(),
    })))
}

/// What `isopod history NAME` shows of an application's changes: the list, the oldest first, and the way back.
async fn changes(cluster: &kube::Client, namespace: &str, name: &str) -> Result<Reply, Failure> {
    segment(namespace)?;
    let filter = match history::ApplicationFilter::named(cluster, Some(namespace), name).await {
        Ok(filter) => filter,
        Err(CommandError::Unknown(_, FindError::Api(error))) => return Err(error.into()),
        Err(CommandError::Unknown(_, error)) => return Err(Failure::new(StatusCode::NOT_FOUND, error)),
        Err(error) => return Err(Failure::new(StatusCode::BAD_GATEWAY, error)),
    };

    let changes = changes::of(cluster.clone(), filter.application.clone()).await;
    let changes = changes.map_err(|error| Failure::new(StatusCode::BAD_GATEWAY, error))?;
    Ok(reply::value(&json!({"hint": filter.hint(&changes), "changes": changes})))
}

async fn history(cluster: &kube::Client, query: &str) -> Result<Reply, Failure> {
    let query =
        history::Query::parse(query).map_err(|status| Failure::of_cluster(status.code, status.message))?;
    let client = history::Client::new(cluster.clone());
    let failed = |error| match error {
        history::Error::Request(error) => Failure::from(error),
        history::Error::Refused { code, message } => Failure::of_cluster(code, message),
        error @ history::Error::NotKept => Failure::new(StatusCode::NOT_FOUND, error),
    };
    if let Some(at) = query.at {
        let past = client.at(&query.kind, &query.namespace, &query.name, at).await.map_err(failed)?;
        return Ok(reply::value(&json!({"yaml": manifest::yaml(past.object)})));
    }
    let page = client.page(&query).await.map_err(failed)?;
    let show = |entry: &history::Entry| {
        let diff =
            |change: &history::FieldChange| json!({"path": change.path, "lines": change.short_lines()});
        let mut shown = json!(entry);
        shown["author"] = entry.author().into();
        shown["summary"] = entry.summary().into();
        shown["changes"] = entry.changes.iter().map(diff).collect();
        shown
    };
    let entries: Vec<Value> = page.entries.iter().map(show).collect();
    Ok(reply::value(
        &json!({"entries": entries, "next": page.next, "begins": page.begins, "warnings": page.warnings}),
    ))
}

async fn kept(cluster: &kube::Client, query: &str) -> Result<Reply, Failure> {
    let query =
        evidence::Query::parse(query).map_err(|status| Failure::of_cluster(status.code, status.message))?;
    let kept = query.send(&client::JsonApi::new(cluster.clone())).await?;

    let mut shown = json!(kept);
    for (index, failure) in kept.failures.iter().enumerate() {
        shown["failures"][index]["summary"] = failure.summary().into();
    }
    Ok(reply::value(&shown))
}
