//! An `isopod update` that has not ended. Only those who may read the ConfigMaps of `kube-system` can see one.

use application::Application;
use serde::Deserialize;
use terminal::command;

use crate::answer::{Object, Step};
use crate::chain::doubt;
use crate::facts::{Facts, Flow, Optional};
use crate::json::Json;
use crate::kinds::CONFIG_MAP;

pub const CAUSE: &str = "unfinished-update";
const HOME: &str = "kube-system";
const PREFIX: &str = "isopod-update-";
const KEY: &str = "journal";

/// The part of the crate `update`'s journal that says whose it is.
#[derive(Deserialize)]
struct Journal {
    namespace: String,
    application: String,
}

/// The finding, if the application has one.
pub fn find(facts: &Facts, application: &Application) -> Flow<Option<Step>> {
    let Application { namespace, name, .. } = application;
    let listed = facts.list(CONFIG_MAP, HOME).optional()?.unwrap_or_default();

    for metadata in listed.iter().filter(|object| object.name().starts_with(PREFIX)) {
        let stored = facts.get(CONFIG_MAP, HOME, metadata.name()).optional()?.flatten();
        let text = stored.and_then(|stored| stored["data"][KEY].as_str()).unwrap_or_default();
        let Ok(journal) = serde_json::from_str::<Journal>(text) else { continue };

        if journal.namespace == *namespace && journal.application == *name {
            let id = Object::new("Application", Some(namespace), name);
            let command = undo::advice::isopod(command!("update -n", namespace, name));
            let step = doubt(CAUSE, id, format!("An update of {name} still runs, or was interrupted."));
            return Ok(Some(step.fix(format!(
                "If it was interrupted, continue it. It is taken back if {name} does not answer: {command}"
            ))));
        }
    }
    Ok(None)
}
