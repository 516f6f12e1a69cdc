//! Finds an application by its name.

use serde::Serialize;
use terminal::command;

use crate::model::Application;
use crate::object_ref::ObjectRef;
use crate::objects::Unread;

/// The most applications that the error for an ambiguous name lists.
const NAMED_MAX: usize = 10;

/// The applications of one namespace or of the cluster, as far as the caller may read their objects.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Listing {
    /// The applications, sorted by namespace and name.
    pub applications: Vec<Application>,
    /// The resources that could not be read. If there are any, applications or their parts may be missing.
    pub unread: Vec<Unread>,
    /// The namespace that was read, or `None` for all.
    #[serde(skip)]
    pub namespace: Option<String>,
}

/// Why a name does not lead to one application. Each message gives the next step.
#[derive(Debug, thiserror::Error)]
pub enum FindError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Ambiguous(String),
    #[error("cannot read the applications: {0}")]
    Api(#[from] client::ApiError),
}

/// Extracts the application's name from `blog`, `application/blog` or `app/blog`. `None` if the text begins with
/// another kind.
pub fn name_in(text: &str) -> Option<&str> {
    let Some((kind, name)) = text.split_once('/') else { return Some(text) };
    matches!(kind.to_lowercase().as_str(), "application" | "applications" | "app" | "apps").then_some(name)
}

impl Listing {
    /// Returns all applications that match `text`. See [`Listing::find`] for the forms of the name.
    pub fn named(&self, text: &str) -> Vec<&Application> {
        let is_meant = |application: &&Application| match name_in(text) {
            Some(name) => {
                application.name == name
                    || application.project.as_ref().is_some_and(|settings| settings.project == name)
            }
            None => application.workloads.iter().any(|workload| workload.object.to_string() == text),
        };
        self.applications.iter().filter(is_meant).collect()
    }

    /// Finds the only application that matches `text`: a name such as `blog` or `application/blog`, or one of its
    /// workloads, such as `deployment/blog`. Fails if there are none or several.
    pub fn find(&self, text: &str) -> Result<&Application, FindError> {
        match self.named(text)[..] {
            [only] => Ok(only),
            [] => Err(FindError::NotFound(self.describe_absence(text))),
            ref several => Err(FindError::Ambiguous(describe_choice(text, several))),
        }
    }

    /// Returns the applications that `object` belongs to, as a workload, a pod, or one of their [`Application::parts`].
    pub fn containing(&self, object: &ObjectRef) -> Vec<&Application> {
        self.applications.iter().filter(|application| application.contains(object)).collect()
    }

    fn describe_absence(&self, text: &str) -> String {
        let name = name_in(text).unwrap_or(text);
        let scope =
            self.namespace.as_ref().map(|name| format!(" in the namespace {name}")).unwrap_or_default();
        let mut message = format!("found no application {name}{scope}");

        if !self.unread.is_empty() {
            let resources: Vec<&str> = self.unread.iter().map(|unread| unread.resource.as_str()).collect();
            message.push_str(&format!(", but could not read {}", resources.join(", ")));
        }

        let has_workload = |application: &&Application| {
            application.workloads.iter().any(|workload| workload.object.name == name)
        };
        match self.applications.iter().find(has_workload) {
            Some(whole) => {
                format!("{message}. The workload {name} is part of the application {}", whole.name)
            }
            None => format!("{message}. To list them, run: isopod applications"),
        }
    }
}

fn describe_choice(text: &str, candidates: &[&Application]) -> String {
    let mut message = format!("{} applications match {text}. Choose one:", candidates.len());

    for candidate in candidates.iter().take(NAMED_MAX) {
        let neighbours = candidates.iter().filter(|other| other.namespace == candidate.namespace).count();
        let name = match candidate.workloads.first() {
            Some(workload) if neighbours > 1 => workload.object.to_string(),
            _ => text.to_owned(),
        };
        message.push_str(&format!("\n  {}", command!("-n", candidate.namespace, name)));
    }
    message
}
