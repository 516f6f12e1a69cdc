//! What a caller can ask for. A request is all in its URL, because the audit log records no body for these paths.

use std::str::FromStr;

use apimachinery::status::Status;

/// Each kind of request has a path below this one.
pub const ROOT: &str = "/isopod/v1/admin";
const QUERY_BYTES_MAX: usize = 16 << 10;

/// No field may name a file, repository, bucket or program: those are the server's choice alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Status { json: bool, check: bool, verbose: bool },
    Logs { follow: bool, tail: Option<u64> },
    CreateBackup { init: bool },
    BackUpApplication { name: String, namespace: Option<String> },
    ListBackups { backup: Option<String>, json: bool },
    CreateSnapshot { name: String },
    ListSnapshots,
    MoveVolumes { namespace: String, claims: Vec<String>, to: String },
}

impl Request {
    /// Whether the work changes something, and so must not depend on its caller once it has begun.
    pub fn is_change(&self) -> bool {
        matches!(
            self,
            Request::CreateBackup { .. }
                | Request::BackUpApplication { .. }
                | Request::CreateSnapshot { .. }
                | Request::MoveVolumes { .. }
        )
    }

    /// The path and query. Defaults are left out, so a server refuses only the new options that are in use.
    pub fn to_uri(&self) -> String {
        let switch = |is_on: &bool| is_on.then(|| "true".to_owned());
        let (path, parameters) = match self {
            Request::Status { json, check, verbose } => (
                "status",
                vec![("json", switch(json)), ("check", switch(check)), ("verbose", switch(verbose))],
            ),
            Request::Logs { follow, tail } => {
                ("logs", vec![("follow", switch(follow)), ("tail", tail.map(|lines| lines.to_string()))])
            }
            Request::CreateBackup { init } => ("backup/create", vec![("init", switch(init))]),
            Request::BackUpApplication { name, namespace } => {
                ("backup/create", vec![("application", Some(name.clone())), ("namespace", namespace.clone())])
            }
            Request::ListBackups { backup, json } => {
                ("backup/list", vec![("backup", backup.clone()), ("json", switch(json))])
            }
            Request::CreateSnapshot { name } => ("snapshot/create", vec![("name", Some(name.clone()))]),
            Request::ListSnapshots => ("snapshot/list", Vec::new()),
            Request::MoveVolumes { namespace, claims, to } => {
                let mut parameters = vec![("namespace", Some(namespace.clone())), ("to", Some(to.clone()))];
                parameters.extend(claims.iter().map(|claim| ("claim", Some(claim.clone()))));
                ("volume/move", parameters)
            }
        };

        let pairs = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        if query.is_empty() { format!("{ROOT}/{path}") } else { format!("{ROOT}/{path}?{query}") }
    }

    /// The reverse of [`Request::to_uri`].
    pub fn from_uri(uri: &str) -> Result<Request, Status> {
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        Request::parse(path, query)
    }

    /// Roles cannot name a query, so an option that needs a further right is forwarded to a path of its own.
    pub fn forwarded_path(path: &str, query: &str) -> Option<String> {
        let own_path = format!("{ROOT}/backup/init");
        let is_init = matches!(Request::parse(path, query), Ok(Request::CreateBackup { init: true }));
        (is_init && path != own_path).then_some(own_path)
    }

    pub(crate) fn parse(path: &str, query: &str) -> Result<Request, Status> {
        if query.len() > QUERY_BYTES_MAX {
            return Err(Status::request_entity_too_large(format!(
                "a query may have {QUERY_BYTES_MAX} bytes"
            )));
        }

        let mut query = Query(form_urlencoded::parse(query.as_bytes()).into_owned().collect());
        let request = match path.strip_prefix(ROOT).unwrap_or_default() {
            "/status" => Request::Status {
                json: query.switch("json")?,
                check: query.switch("check")?,
                verbose: query.switch("verbose")?,
            },
            "/logs" => Request::Logs { follow: query.switch("follow")?, tail: query.optional("tail")? },
            "/backup/create" => match query.optional("application")? {
                Some(name) => Request::BackUpApplication { name, namespace: query.optional("namespace")? },
                None => Request::CreateBackup { init: query.switch("init")? },
            },
            "/backup/init" => Request::CreateBackup { init: true },
            "/backup/list" => {
                Request::ListBackups { backup: query.optional("backup")?, json: query.switch("json")? }
            }
            "/snapshot/create" => Request::CreateSnapshot { name: query.required("name")? },
            "/snapshot/list" => Request::ListSnapshots,
            "/volume/move" => Request::MoveVolumes {
                namespace: query.required("namespace")?,
                claims: query.at_least_one("claim")?,
                to: query.required("to")?,
            },
            _ => return Err(Status::no_such_resource()),
        };

        match query.0.first() {
            None => Ok(request),
            Some((name, _)) => Err(Status::bad_request(format!(
                "this server does not know the option {name:?}; it may run an earlier release of Isopod"
            ))),
        }
    }
}

/// The parameters that have not been read yet.
struct Query(Vec<(String, String)>);

impl Query {
    fn take(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |pair| pair.0 == name).map(|(_, value)| value).collect()
    }

    fn at_least_one(&mut self, name: &str) -> Result<Vec<String>, Status> {
        let values = self.take(name);
        if values.is_empty() { Err(invalid(name, "is required")) } else { Ok(values) }
    }

    fn optional<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, Status> {
        match &self.take(name)[..] {
            [] => Ok(None),
            [value] => value.parse().map(Some).map_err(|_| invalid(name, &format!("cannot be {value:?}"))),
            _ => Err(invalid(name, "is repeated")),
        }
    }

    fn required(&mut self, name: &str) -> Result<String, Status> {
        self.optional(name)?.ok_or_else(|| invalid(name, "is required"))
    }

    fn switch(&mut self, name: &str) -> Result<bool, Status> {
        Ok(self.optional(name)?.unwrap_or(false))
    }
}

fn invalid(name: &str, why: &str) -> Status {
    Status::bad_request(format!("the option {name} {why}"))
}
