//! Removes a project's objects. The namespace stays: it has the settings and certificates, and perhaps a user's objects.

use anyhow::Result;
use serde_json::Value;

use super::namespace::{ACCESSORIES, CLAIM, Namespace, WORKLOADS};
use crate::names::{DEPENDS_ON, EXTERNAL, annotation, id, name_of};

pub async fn run(namespace: &Namespace, with_volumes: bool, print: &dyn Fn(&str)) -> Result<()> {
    // An application stops before the database that it writes to.
    let mut remaining = namespace.list(&WORKLOADS).await?;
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
    namespace.delete(&namespace.list(&["Pod"]).await?).await?;
    namespace.delete(&namespace.list(&ACCESSORIES).await?).await?;

    for claim in namespace.list(&[CLAIM]).await? {
        if with_volumes && annotation(&claim, EXTERNAL).is_empty() {
            print(&format!("removing the volume {}", name_of(&claim)));
            namespace.delete(&[claim]).await?;
        } else {
            print(&format!("keeping the volume {}", name_of(&claim)));
        }
    }
    Ok(())
}
