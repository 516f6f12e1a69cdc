//! Relates the journal's entries, steps and places to applications. Pure.

use std::path::Path;

use journal::{Place, ReplacedValues, Scope, Step};

use crate::data::{Data, Storage};
use crate::model::Application;
use crate::object_ref::ObjectRef;

impl Application {
    pub fn scope(&self) -> Scope {
        Scope::Application { namespace: self.namespace.clone(), name: self.name.clone() }
    }

    /// The text that an entry has among its [`journal::Entry::subjects`] if its command named this application.
    pub fn subject(&self) -> String {
        format!("the application {}/{}", self.namespace, self.name)
    }

    /// Whether `step` counts as a restore of this application: it replaces files that the application writes, or only
    /// files that the application mounts. A step whose backup of the replaced files is of another namespace never
    /// counts. A step without files counts if it replaces one of the application's Secrets or ConfigMaps.
    pub fn is_restored_by(&self, step: &Step) -> bool {
        if step.backup.as_ref().is_some_and(|backup| backup.namespace != self.namespace) {
            return false;
        }
        if step.places.is_empty() {
            return step.values.iter().any(|values| self.has_values(values));
        }

        let mut written = self.data.iter().filter(|data| data.is_written());
        written.any(|data| step.places.iter().any(|place| data.is_in(place)))
            || step.places.iter().all(|place| self.has_data_in(place))
    }

    pub fn has_values(&self, values: &ReplacedValues) -> bool {
        self.contains(&ObjectRef::new(&values.kind, &values.namespace, &values.name))
    }

    pub fn has_data_in(&self, place: &Place) -> bool {
        self.data.iter().any(|data| data.is_in(place))
    }
}

impl Storage {
    /// The claim or path by which an application's [`Data`] refers to `place`. `None` if the place has neither, as in a
    /// damaged record.
    pub fn of_place(place: &Place) -> Option<Storage> {
        let claim = place.static_claim.as_ref().and_then(|claim| claim.split_once('/'));
        match place.claim.as_ref().map(|(namespace, name)| (namespace.as_str(), name.as_str())).or(claim) {
            Some((namespace, name)) => {
                Some(Storage::Claim { namespace: namespace.into(), name: name.into() })
            }
            None => place.label.split_once(':').map(|(_, path)| Storage::HostPath { path: path.into() }),
        }
    }
}

impl Data {
    /// Whether this is the place's claim, or a path within its host path.
    pub fn is_in(&self, place: &Place) -> bool {
        match &self.storage {
            Storage::Claim { namespace, name } => {
                *place.static_claim.as_ref().unwrap_or(&place.label) == format!("{namespace}/{name}")
            }
            Storage::HostPath { path } => {
                place.label.split_once(':').is_some_and(|(_, restored)| Path::new(path).starts_with(restored))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use journal::Action;

    use super::*;

    #[test]
    fn a_restore_concerns_those_who_write_its_files_or_have_them_all() {
        let data = |path: &str, is_read_only| Data {
            name: path.into(),
            aliases: Vec::new(),
            storage: Storage::HostPath { path: path.into() },
            mounts: vec![crate::Mount {
                workload: ObjectRef::new("", "", ""),
                path: String::new(),
                is_read_only,
            }],
        };
        let application = Application {
            data: vec![data("/config", false), data("/media", true)],
            ..Application::default()
        };
        let is_restored = |paths: &[&str]| {
            let places = paths.iter().map(|path| Place { label: format!("a:{path}"), ..Place::default() });
            application.is_restored_by(&Step::new(Action::Unknown, Vec::new(), places.collect()))
        };

        assert!(is_restored(&["/config", "/db"]) && is_restored(&["/media"]));
        assert!(!is_restored(&["/media", "/db"]));
    }
}
