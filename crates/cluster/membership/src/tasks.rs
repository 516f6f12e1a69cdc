//! The outcomes of a server's background tasks. They are only in memory, so they end with the task or the server.

use std::sync::{Arc, Weak};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Where a server lists its own tasks.
pub const PATH: &str = "/isopod/v1/tasks";
const ERROR_CHARS_MAX: usize = 2000;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Task {
    pub name: String,
    /// `None` for a task whose outcome the cluster stores.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_success: Option<Timestamp>,
    /// Why the latest attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Set if the task does not run, because a restore has paused its setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paused: Option<Paused>,
}

/// The ways out of a paused setting, each as the flags to give to `isopod up --restart`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Paused {
    /// What does not happen, such as `backups to the second repository`.
    pub subject: String,
    pub resume: Vec<String>,
    pub turn_off: Vec<String>,
}

/// The tasks that run on one server.
#[derive(Clone)]
pub struct Tasks {
    server: String,
    running: Arc<Mutex<Vec<Weak<Mutex<Task>>>>>,
}

impl Tasks {
    pub fn new(server: String) -> Tasks {
        Tasks { server, running: Arc::default() }
    }

    /// Lists a task until the result and its clones are dropped.
    pub fn register(&self, name: &str) -> Reporter {
        let task = Task { name: name.into(), server: Some(self.server.clone()), ..Task::default() };
        let task = Arc::new(Mutex::new(task));

        let mut running = self.running.lock();
        running.retain(|task| task.strong_count() > 0);
        running.push(Arc::downgrade(&task));
        Reporter(task)
    }

    pub fn list(&self) -> Vec<Task> {
        self.running.lock().iter().filter_map(Weak::upgrade).map(|task| task.lock().clone()).collect()
    }
}

#[derive(Clone)]
pub struct Reporter(Arc<Mutex<Task>>);

impl Reporter {
    /// Records that the task does not run until somebody decides about its setting, which counts as a failure.
    pub fn report_paused(&self, paused: Paused) {
        let mut task = self.0.lock();
        task.error = Some(format!("{} are paused since a restore", paused.subject));
        task.paused = Some(paused);
    }

    /// Records an attempt, which has succeeded if there are no `errors`. They must not quote a secret.
    pub fn report(&self, errors: impl IntoIterator<Item = String>) {
        let errors = Vec::from_iter(errors);
        let mut task = self.0.lock();
        if errors.is_empty() {
            task.last_success = Some(Timestamp::now());
            task.error = None;
        } else {
            task.error = Some(errors.join("\n").chars().take(ERROR_CHARS_MAX).collect());
        }
    }
}
