//! What is asked of the history, and its form in a URL.

use apimachinery::status::Status;
use jiff::Timestamp;

use crate::entry::Action;

/// Where the API server answers. The role `system:discovery` opens it to all who are authenticated; each entry is then
/// authorized on its own.
pub const PATH: &str = "/apis/isopod.io/history";

const LIMIT: usize = 100;
pub(crate) const LIMIT_MAX: usize = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Category {
    Changes,
    Deletions,
    Events,
    Restarts,
    Conditions,
}

impl Category {
    const NAMES: [(Category, &str); 5] = [
        (Category::Deletions, "deletions"),
        (Category::Changes, "changes"),
        (Category::Events, "events"),
        (Category::Restarts, "restarts"),
        (Category::Conditions, "conditions"),
    ];

    pub(crate) fn of(action: Action) -> Category {
        match action {
            Action::Event => Category::Events,
            Action::Restarted => Category::Restarts,
            Action::Condition => Category::Conditions,
            _ => Category::Changes,
        }
    }
}

/// Empty fields select everything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Query {
    /// As kubectl takes it: `Deployment`, `deploy` or `deployments.apps`.
    pub kind: String,
    /// Ignored for kinds without namespaces.
    pub namespace: String,
    /// Needs `kind`.
    pub name: String,
    pub user: String,
    pub only: Vec<Category>,
    /// Leaves out the changes that the cluster's own components made.
    pub skip_system: bool,
    /// Leaves out all but the newest entry of each object in a page.
    pub last_of_each: bool,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    /// `Page::next` of the previous page.
    pub before: String,
    /// The most entries in a page: 100 if 0, and at most 5,000.
    pub limit: usize,
    /// Asks for the object as it was then, instead of entries.
    pub at: Option<Timestamp>,
    /// Asks for `Entry::before`.
    pub with_objects: bool,
}

impl Query {
    pub fn object(kind: &str, namespace: &str, name: &str) -> Query {
        Query { kind: kind.into(), namespace: namespace.into(), name: name.into(), ..Query::default() }
    }

    pub(crate) fn limit(&self) -> usize {
        if self.limit == 0 { LIMIT } else { self.limit.min(LIMIT_MAX) }
    }

    /// Writes the query of a URL.
    pub fn encode(&self) -> String {
        let time = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
        let only = Category::NAMES.iter().filter(|(of, _)| self.only.contains(of)).map(|(_, name)| *name);
        let pairs = [
            ("kind", self.kind.clone()),
            ("namespace", self.namespace.clone()),
            ("name", self.name.clone()),
            ("user", self.user.clone()),
            ("only", only.collect::<Vec<_>>().join(",")),
            ("skipSystem", if self.skip_system { "true".into() } else { String::new() }),
            ("lastOfEach", if self.last_of_each { "true".into() } else { String::new() }),
            ("withObjects", if self.with_objects { "true".into() } else { String::new() }),
            ("since", time(self.since)),
            ("until", time(self.until)),
            ("before", self.before.clone()),
            ("limit", self.limit().to_string()),
            ("at", time(self.at)),
        ];
        let given = pairs.iter().filter(|(_, value)| !value.is_empty());
        form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish()
    }

    /// Reads the query of a URL.
    pub fn parse(text: &str) -> Result<Query, Status> {
        let mut query = Query::default();
        for (key, value) in form_urlencoded::parse(text.as_bytes()).filter(|(_, value)| !value.is_empty()) {
            let invalid = || Status::bad_request(format!("invalid value of {key}: {value:?}"));
            let time = || value.parse::<Timestamp>().map(Some).map_err(|_| invalid());
            match &*key {
                "kind" => query.kind = value.to_string(),
                "namespace" => query.namespace = value.to_string(),
                "name" => query.name = value.to_string(),
                "user" => query.user = value.to_string(),
                "only" => {
                    let named = |name| Category::NAMES.iter().find(|known| known.1 == name).map(|c| c.0);
                    query.only = value.split(',').map(named).collect::<Option<_>>().ok_or_else(invalid)?;
                }
                "skipSystem" => query.skip_system = value.parse().map_err(|_| invalid())?,
                "lastOfEach" => query.last_of_each = value.parse().map_err(|_| invalid())?,
                "withObjects" => query.with_objects = value.parse().map_err(|_| invalid())?,
                "since" => query.since = time()?,
                "until" => query.until = time()?,
                "before" => query.before = value.to_string(),
                "limit" => query.limit = value.parse().map_err(|_| invalid())?,
                "at" => query.at = time()?,
                // The API server's own.
                "timeout" => {}
                _ => return Err(Status::bad_request(format!("unknown parameter {key:?}"))),
            }
        }
        if query.kind.is_empty() && !query.name.is_empty() {
            return Err(Status::bad_request("a name needs a kind"));
        }
        if query.at.is_some() && query.name.is_empty() {
            return Err(Status::bad_request("at needs a kind and a name"));
        }
        Ok(query)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_survives_its_url_whatever_its_text() {
        let query = Query {
            user: "a&limit=1 #?".into(),
            only: vec![Category::Changes, Category::Restarts],
            skip_system: true,
            last_of_each: true,
            since: Some(Timestamp::UNIX_EPOCH),
            limit: 7,
            ..Query::object("deploy", "shop", "a/b%")
        };
        assert_eq!(Query::parse(&query.encode()).unwrap(), query);
    }

    #[test]
    fn what_is_not_understood_is_refused() {
        for text in ["name=a", "since=yesterday", "only=all", "limit=-1", "x=1", "at=2026-01-01T00:00:00Z"] {
            assert_eq!(Query::parse(text).unwrap_err().code, 400, "{text}");
        }
    }
}
