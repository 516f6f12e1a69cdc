//! Removes a project's objects. The namespace stays: it has the settings and certificates, and perhaps a user's objects.

use anyhow::Result;
use api::value::Read;
use serde_json::Value;

use super::namespace::{ACCESSORIES, CLAIM, Namespace, WORKLOADS};
use crate::names::{
    DEPENDS_ON, EXTERNAL, SERVICE_LABEL, annotation, claim_name, id, label, name_of, object_name,
    owner_of_anonymous,
};

/// What to remove. Unrelated files can have the same project name, so the project's label is not enough.
pub struct Scope {
    /// `None` if the project was chosen by its name alone, which selects all of it.
    pub file: Option<Value>,
    pub with_orphans: bool,
    pub with_volumes: bool,
}

impl Scope {
    fn has_service(&self, service: &str) -> bool {
        let names_it = |file: &Value| file.entries("services").any(|(name, _)| object_name(name) == service);
        self.with_orphans || self.file.as_ref().is_none_or(names_it)
    }

    /// `orphans` are the workloads that stay.
    fn has_claim(&self, claim: &Value, orphans: &[Value]) -> bool {
        let name = name_of(claim);
        let mut in_use = orphans.iter().flat_map(|workload| workload.list("spec.template.spec.volumes"));
        let is_in_use = in_use.any(|volume| volume.text("persistentVolumeClaim.claimName") == name);
        if !self.with_volumes || is_in_use || !annotation(claim, EXTERNAL).is_empty() {
            return false;
        }

        let Some(file) = &self.file else { return true };
        match file.entries("volumes").find(|(_, volume)| claim_name(file, volume.text("name")) == name) {
            Some((_, volume)) => !volume.flag("external"),
            None => owner_of_anonymous(name).is_some_and(|service| self.has_service(service)),
        }
    }
}

pub async fn run(namespace: &Namespace, scope: &Scope, print: &dyn Fn(&str)) -> Result<()> {
    let workloads = namespace.list(&WORKLOADS).await?;
    let (mut remaining, orphans): (Vec<Value>, Vec<Value>) =
        workloads.into_iter().partition(|workload| scope.has_service(name_of(workload)));
    for orphan in &orphans {
        print(&format!("keeping {}, which the file does not name. --remove-orphans removes it", id(orphan)));
    }

    // An application stops before the database that it writes to.
    while !remaining.is_empty() {
        let needed: Vec<String> = remaining
            .iter()
            .flat_map(|other| annotation(other, DEPENDS_ON).split(','))
            .map(str::to_owned)
            .collect();
        let mut next: Vec<Value> = remaining
            .extract_if(.., |workload| !needed.iter().any(|name| name == name_of(workload)))
            .collect();
        if next.is_empty() {
            next.append(&mut remaining);
        }
        next.iter().for_each(|workload| print(&format!("removing {}", id(workload))));
        namespace.delete(&next).await?;
    }

    for kinds in [&["Pod"][..], &ACCESSORIES] {
        let mut objects = namespace.list(kinds).await?;
        objects.retain(|object| orphans.is_empty() || scope.has_service(label(object, SERVICE_LABEL)));
        namespace.delete(&objects).await?;
    }

    for claim in namespace.list(&[CLAIM]).await? {
        if scope.has_claim(&claim, &orphans) {
            print(&format!("removing the volume {}", name_of(&claim)));
            namespace.delete(&[claim]).await?;
        } else {
            print(&format!("keeping the volume {}", name_of(&claim)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_the_file_names_is_removed() {
        let file = json!({"name": "docker", "services": {"my_wiki": {}}, "volumes": {
            "pages": {"name": "docker_pages"}, "data": {"name": "docker_data"}, "media": {"name": "media", "external": true}}});
        let scope = Scope { file: Some(file), with_orphans: false, with_volumes: true };
        let volumes = json!([{"persistentVolumeClaim": {"claimName": "data"}}]);
        let orphans = [json!({"spec": {"template": {"spec": {"volumes": volumes}}}})];

        assert!(scope.has_service("my-wiki") && !scope.has_service("photos"));
        for (name, want) in [
            ("pages", true),
            ("my-wiki-0123456789", true),
            ("my-wiki-old", false),
            ("photos", false),
            ("photos-0123456789", false),
            ("data", false),
            ("media", false),
        ] {
            assert_eq!(scope.has_claim(&json!({"metadata": {"name": name}}), &orphans), want, "{name}");
        }
    }
}
