//! Identifies a resource, and a selection of its objects.

use std::fmt;

use apimachinery::selector::FieldSelector;

use crate::path::{escaped, segment};

/// A resource as it is addressed: `apps/v1 deployments`. The core group is "".
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Resource {
    pub group: String,
    pub version: String,
    pub plural: String,
}

impl Resource {
    pub fn new(group: impl Into<String>, version: impl Into<String>, plural: impl Into<String>) -> Resource {
        Resource { group: group.into(), version: version.into(), plural: plural.into() }
    }

    /// The resource of a typed kind.
    pub fn of<K: kube::Resource<DynamicType = ()>>() -> Resource {
        Resource::new(K::group(&()), K::version(&()), K::plural(&()))
    }

    /// `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// The path of the collection, in one namespace or over all.
    pub fn path(&self, namespace: Option<&str>) -> String {
        let root =
            if self.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", escaped(&self.group)) };
        let scope = namespace.map(|ns| format!("namespaces/{}/", escaped(ns))).unwrap_or_default();
        format!("{root}/{}/{scope}{}", escaped(&self.version), escaped(&self.plural))
    }

    /// The path of one object; an error if no object can have these names.
    pub fn object_path(&self, namespace: Option<&str>, name: &str) -> kube::Result<String> {
        for part in namespace.into_iter().chain([self.version.as_str()]) {
            segment(part)?;
        }
        Ok(format!("{}/{}", self.path(namespace), segment(name)?))
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group.is_empty() {
            true => write!(f, "{}", self.plural),
            false => write!(f, "{}.{}", self.plural, self.group),
        }
    }
}

/// Which objects of a resource; everything by default. The server decides: an object that ceases to match is reported
/// as deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Selection {
    pub namespace: Option<String>,
    /// A label selector in its text form.
    pub labels: Option<String>,
    /// A field selector in its text form.
    pub fields: Option<String>,
}

impl Selection {
    pub fn all() -> Selection {
        Selection::default()
    }

    pub fn namespace(namespace: impl Into<String>) -> Selection {
        Selection { namespace: Some(namespace.into()), ..Selection::default() }
    }

    pub fn with_labels(self, labels: impl Into<String>) -> Selection {
        Selection { labels: Some(labels.into()), ..self }
    }

    /// Only the object with this name.
    pub fn with_name(self, name: &str) -> Selection {
        self.with_fields(FieldSelector::equal("metadata.name", name).to_string())
    }

    pub fn with_fields(self, fields: impl Into<String>) -> Selection {
        Selection { fields: Some(fields.into()), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_collection_paths() {
        for (group, version, plural, namespace, want) in [
            ("", "v1", "pods", None, "/api/v1/pods"),
            ("", "v1", "pods", Some("a"), "/api/v1/namespaces/a/pods"),
            ("apps", "v1", "deployments", Some("a"), "/apis/apps/v1/namespaces/a/deployments"),
            ("apps", "v1?x", "deployments", Some("a/b"), "/apis/apps/v1%3Fx/namespaces/a%2Fb/deployments"),
        ] {
            assert_eq!(Resource::new(group, version, plural).path(namespace), want);
        }
    }

    #[test]
    fn a_name_adds_no_term_to_a_selector() {
        let fields = Selection::all().with_name("a,type=b").fields.unwrap();
        assert_eq!(FieldSelector::parse(&fields).unwrap(), FieldSelector::equal("metadata.name", "a,type=b"));
    }
}
