//! Makes, lists and revokes logins, as the API server's route for them. The server has authenticated the caller, and
//! authorized the path.

use std::collections::HashMap;

use apimachinery::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use erased::Sort as _;
use http::Method;
use jiff::Timestamp;
use kube_apiserver::interfaces::RequestInfo;
use kube_apiserver::server::Asked;
use serde_json::{Value, json};
use storage::Expect;

use super::Published;
use crate::guard;
use crate::logins::record::{Publication, Record, hash};
use crate::logins::{Created, Listed, PATH, Revoked, Wanted};

const NAME_MAX: usize = 40;
const NAMESPACE_MAX: usize = 63;
/// A client may send any further certificates along with its own, and they would all be stored.
const CHAIN_BYTES_MAX: usize = 8 << 10;
const LOGINS_PER_MAKER_MAX: usize = 20;
const LOGINS_MAX: usize = 1000;

const NEEDS_CERTIFICATE: &str = "a login acts as its maker's client certificate, so it cannot be made with a token or by \
    impersonation. An administrator gets you a kubeconfig with: isopod kubeconfig create USER --role ROLE";
const NOT_PUBLISHED: &str =
    "the console is not published. An administrator publishes it with: isopod console publish HOST";

pub(super) async fn answer(console: &Published, asked: &Asked) -> Result<Value, Status> {
    match asked.method {
        Method::GET => Ok(json!(list(console, asked).await?)),
        Method::POST => Ok(json!(create(console, asked).await?)),
        Method::DELETE => Ok(json!(revoke(console, asked).await?)),
        _ => Err(Status::no_such_method()),
    }
}

/// Whether the caller may see and revoke the logins of other users.
async fn is_administrator(asked: &Asked) -> bool {
    let request =
        RequestInfo { verb: "delete".into(), path: format!("{PATH}/all"), ..RequestInfo::default() };
    asked.allows(&request).await
}

fn forbidden(why: &str) -> Status {
    Status::forbidden("", "", "", why)
}

fn unavailable(error: storage::Error) -> Status {
    Status::service_unavailable(format!("the console's logins cannot be read or written: {error}"))
}

async fn list(console: &Published, asked: &Asked) -> Result<Listed, Status> {
    let mut items = Vec::new();
    let Some(publication) = console.publication() else { return Ok(Listed { items }) };
    let sees_all = is_administrator(asked).await;

    let now = console.now();
    for stored in console.logins.read_all().await.map_err(unavailable)? {
        let record = &stored.record;
        if (sees_all || record.maker == asked.user.name)
            && record.is_current(&publication, now)
            && console.api.delegate(record.chain()).is_accepted()?
        {
            items.push(record.listed());
            // Verifying a thousand certificates would hold up the thread's other tasks.
            tokio::task::yield_now().await;
        }
    }

    items.order_by_key(|login| (login.name.clone(), login.maker.clone()));
    Ok(Listed { items })
}

async fn create(console: &Published, asked: &Asked) -> Result<Created, Status> {
    let wanted: Wanted =
        serde_json::from_slice(&asked.body).map_err(|error| Status::bad_request(error.to_string()))?;
    validate(&wanted).map_err(Status::bad_request)?;

    let chain = asked.identifying_certificates().await.ok_or_else(|| forbidden(NEEDS_CERTIFICATE))?;
    if asked.user.in_group("system:nodes") {
        return Err(forbidden("a node cannot make a login"));
    }
    if chain.iter().map(Vec::len).sum::<usize>() > CHAIN_BYTES_MAX {
        return Err(Status::bad_request(format!("your certificates have more than {CHAIN_BYTES_MAX} bytes")));
    }
    let publication = console.publication().ok_or_else(|| Status::bad_request(NOT_PUBLISHED))?;

    let secret = guard::secret();
    let expiries = chain.iter().filter_map(|der| Some(x509::Certificate::parse(der).ok()?.not_after));
    let record = Record {
        name: wanted.name,
        maker: asked.user.name.clone(),
        certificates: chain.iter().map(|der| STANDARD.encode(der)).collect(),
        ends: expiries.min().unwrap_or(Timestamp::MAX),
        namespace: wanted.namespace,
        may_restart: wanted.may_restart,
        publication,
        created: console.now(),
        link_hash: hash(&secret),
        session: None,
    };

    let _turn = console.creating.lock().await;
    make_room(console, &record).await?;
    let key = console.logins.key(&record.maker, &record.name);
    if !console.logins.put(&key, Expect::Absent, &record).await.map_err(unavailable)? {
        return Err(name_taken(&record.name));
    }

    let Record { name, maker, may_restart, publication: Publication { host, .. }, .. } = &record;
    tracing::info!(name, maker, may_restart, "made a login for the console");
    Ok(Created { link: format!("https://{host}/#login={secret}"), login: record.listed() })
}

fn validate(Wanted { name, namespace, .. }: &Wanted) -> Result<(), String> {
    let is_plain = |text: &str, more: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c))
    };

    if !is_plain(name, ".-_") || name.len() > NAME_MAX {
        return Err(format!(
            "{name:?} cannot name a login: use up to {NAME_MAX} letters, digits and . - _, beginning with a letter or digit"
        ));
    }
    if !is_plain(namespace, "-") || namespace.len() > NAMESPACE_MAX {
        return Err(format!("{namespace:?} is not the name of a namespace"));
    }
    Ok(())
}

fn name_taken(name: &str) -> Status {
    let message =
        format!("you already have a login {name}. Choose another name, or run: isopod console revoke {name}");
    Status { code: 409, reason: "AlreadyExists".into(), ..Status::bad_request(message) }
}

/// Deletes the logins that have ended, and an unopened link that `new` replaces. Fails if `new` still has no place.
async fn make_room(console: &Published, new: &Record) -> Result<(), Status> {
    let (mut all, mut own) = (0, 0);
    for stored in console.logins.read_all().await.map_err(unavailable)? {
        let record = &stored.record;
        let is_own = record.maker == new.maker;
        let is_namesake = is_own && record.name == new.name;

        let has_ended = !record.is_current(&new.publication, new.created)
            || is_own && !console.api.delegate(record.chain()).is_accepted()?;
        if has_ended || is_namesake && record.session.is_none() {
            console
                .logins
                .delete(&stored.key, Expect::ModRevision(stored.revision))
                .await
                .map_err(unavailable)?;
        } else if is_namesake {
            return Err(name_taken(&new.name));
        } else {
            all += 1;
            own += usize::from(is_own);
        }
    }

    let full = match (own, all) {
        (LOGINS_PER_MAKER_MAX.., _) => format!("you have {own} logins"),
        (_, LOGINS_MAX..) => format!("the console has {all} logins"),
        _ => return Ok(()),
    };
    Err(forbidden(&format!("{full}, which is the limit. Make room with: isopod console revoke NAME")))
}

async fn revoke(console: &Published, asked: &Asked) -> Result<Revoked, Status> {
    let query: HashMap<_, _> = form_urlencoded::parse(asked.query.as_bytes()).into_owned().collect();
    let parameter = |name: &str| query.get(name).map(String::as_str);
    let (maker, name) = (parameter("maker"), parameter("name"));
    if maker != Some(asked.user.name.as_str()) && !is_administrator(asked).await {
        return Err(forbidden("only an administrator may revoke the logins of other users"));
    }

    let deleted = match (maker, name, parameter("all")) {
        (Some(maker), Some(name), None) => {
            console.logins.delete(&console.logins.key(maker, name), Expect::Anything).await.map(usize::from)
        }
        (None, None, Some("true")) => console.logins.delete_all().await,
        _ => return Err(Status::bad_request("give either maker and name, or all=true")),
    };

    let count = deleted.map_err(unavailable)?;
    if count > 0 {
        tracing::info!(count, name, maker, by = asked.user.name, "revoked logins of the console");
    }
    Ok(Revoked { count })
}
