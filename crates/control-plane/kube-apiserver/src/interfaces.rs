//! The interfaces between request handling and the security modules. Handlers know only these traits; authentication,
//! authorization, admission and the allocators know only these views of the registry.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::object::Encoded;
use apimachinery::schema::Schema;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use async_trait::async_trait;
use serde_json::Value;
use storage::LeaseId;

/// A request's attributes, parsed from its method, path and query (upstream's RequestInfo).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, `proxy`; for non-resource
    /// requests the lower-case HTTP method.
    pub verb: String,
    /// Whether the path names an API resource.
    pub is_resource: bool,
    /// Percent-decoded.
    pub path: String,
    /// Empty for the core group.
    pub group: String,
    pub version: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    /// Empty for collections.
    pub name: String,
    /// The selectors that authorizers may rely on: those of a collection, unless the verb is in the path.
    pub label_selector: Option<String>,
    pub field_selector: Option<String>,
    pub route: Route,
}

/// How the path of a resource request spells its attributes. Handlers serve only the spellings that their resource has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// As in `/api/v1/watch/pods`.
    pub verb_in_path: bool,
    /// Whether the resource follows `namespaces/NAME`.
    pub below_namespace: bool,
    /// Otherwise a name comes from the field selector.
    pub name_in_path: bool,
    /// Before the tail.
    pub has_empty_segment: bool,
    /// What follows the subresource, with its leading slash and still percent-encoded.
    pub tail: String,
    /// Whether the path, which then names no resource, belongs to a long-running handler of the embedding program.
    pub is_streaming: bool,
}

/// The credentials presented with a request.
#[derive(Clone, Debug)]
pub struct Credentials<'a> {
    pub headers: &'a http::HeaderMap,
    /// DER certificates the client presented, leaf first; empty without TLS client authentication.
    pub peer_certificates: &'a [Vec<u8>],
    /// The request path.
    pub path: &'a str,
}

/// Side outputs of a request, such as warnings and audit annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// Sent to the client as Warning headers.
    pub warnings: Vec<String>,
    /// For the audit log.
    pub annotations: BTreeMap<String, String>,
    /// Time spent in queues and waiting for webhooks.
    pub waited: Duration,
}

impl Notes {
    /// Appends the notes from one part of the request.
    pub fn append(&mut self, part: &mut Notes) {
        self.warnings.append(&mut part.warnings);
        self.annotations.append(&mut part.annotations);
        self.waited += std::mem::take(&mut part.waited);
    }
}

/// Which of a request's credentials the server accepts by its own CAs, keys and objects.
#[derive(Clone, Copy, Debug)]
pub struct Recognized {
    pub certificate: bool,
    pub token: bool,
}

#[async_trait]
pub trait Authenticator: Send + Sync + 'static {
    /// `Err` is the 401 response. A request without credentials gets the anonymous user. The caller handles
    /// impersonation headers through [`Authorizer`].
    async fn authenticate(&self, credentials: Credentials<'_>, notes: &mut Notes)
    -> Result<UserInfo, Status>;
    /// Checks the credentials of a session that `began` earlier, ignoring any expiry since. Asks no external service,
    /// and counts as no use of them.
    fn recognizes(
        &self,
        headers: &http::HeaderMap,
        certificates: &[Vec<u8>],
        began: jiff::Timestamp,
    ) -> Recognized;
    /// Removes every header that proves or claims an identity, so that no handler can pass one on.
    fn remove_credentials(&self, headers: &mut http::HeaderMap);
    /// Whether the headers carry the token that the embedding program made for `user`. Other authenticators can be made
    /// to give that name to anybody.
    fn has_own_token(&self, headers: &http::HeaderMap, user: &str) -> bool;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Allow,
    /// The reason, for the Status message; may be empty.
    Deny(String),
    /// No authorizer allowed the request, and one failed.
    Failed(String),
}

#[async_trait]
pub trait Authorizer: Send + Sync + 'static {
    async fn authorize(&self, user: &UserInfo, request: &RequestInfo) -> Decision;
    /// As [`Authorizer::authorize`], and why a request is allowed, which is slower to find out.
    async fn explain(&self, user: &UserInfo, request: &RequestInfo) -> (Decision, String) {
        (self.authorize(user, request).await, String::new())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

/// The resource and kind a request is presented as: its own, or those of an equivalent version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Presented {
    pub group: String,
    pub version: String,
    pub resource: String,
    pub kind: String,
}

/// The versions of the resource being written.
pub trait Versions: std::fmt::Debug + Send + Sync {
    /// Group and version of the other served forms of a resource.
    fn others(&self, group: &str, version: &str, resource: &str) -> Vec<(String, String)>;
    /// Converts the object to the presented version.
    fn present<'a>(&self, object: &'a Value, presented: &Presented) -> Result<Cow<'a, Value>, Status>;
    /// Converts `object` from the presented version back to the version of `original`, checks its types, and applies
    /// defaults.
    fn restore(&self, object: Value, original: &Value) -> Result<Value, Status>;
    /// The schema of the presented kind, built-in or custom.
    fn schema(&self, presented: &Presented) -> Option<&Schema>;
}

/// What is known of a write before its object is decoded.
#[derive(Debug)]
pub struct AdmissionTarget<'a> {
    pub versions: &'a dyn Versions,
    pub operation: Operation,
    pub group: &'a str,
    pub version: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
}

/// A write under admission. Plugins change `object` in `admit` and only read it in `validate`.
#[derive(Debug)]
pub struct AdmissionRequest<'a> {
    pub versions: &'a dyn Versions,
    pub operation: Operation,
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    pub resource: &'a str,
    pub subresource: &'a str,
    pub namespace: &'a str,
    /// May be empty on create with generateName.
    pub name: &'a str,
    pub user: &'a UserInfo,
    pub dry_run: bool,
    /// CreateOptions, UpdateOptions, PatchOptions or DeleteOptions.
    pub options: &'a Value,
    /// The new object; `Null` on delete.
    pub object: &'a mut Value,
    /// The stored object; absent on create.
    pub old_object: Option<&'a Value>,
    pub notes: &'a mut Notes,
}

#[async_trait]
pub trait Admission: Send + Sync + 'static {
    /// Mutating plugins and webhooks, in upstream's order. The caller defaults (and prunes) the object again
    /// afterwards, since webhooks may have added anything.
    async fn admit(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status>;
    /// Validating plugins, policies and webhooks.
    async fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status>;
    /// Whether a webhook or policy may currently inspect the objects of such writes, which must then be complete.
    fn shows_objects(&self, _target: &AdmissionTarget<'_>) -> bool {
        true
    }
}

/// Allocates the cluster IPs and node ports of Services. A write reserves them before validating admission, which must
/// see them, and ends its reservation with either `confirm` or `release`. None of these calls may be cancelled.
#[async_trait]
pub trait Allocators: Send + Sync + 'static {
    /// Fills `clusterIP(s)`, `nodePort`s, `healthCheckNodePort` of `service` and reserves them.
    async fn reserve(&self, service: &mut Value, old: Option<&Value>) -> Result<Reservation, Status>;
    /// As [`Allocators::reserve`], for a dry run: nothing is reserved.
    fn preview(&self, service: &mut Value, old: Option<&Value>) -> Result<(), Status>;
    /// The reservation of a write that removes `service`, and so gives up all of its values.
    fn removal(&self, service: &Value) -> Reservation;
    /// Frees what a failed write reserved.
    async fn release(&self, reservation: Reservation);
    /// Frees what a stored write gave up.
    async fn confirm(&self, reservation: Reservation);
}

/// The values that one write of a Service adds and gives up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    /// `namespace/name`
    pub service: String,
    pub addresses: Vec<std::net::IpAddr>,
    pub node_ports: Vec<u16>,
    /// Cluster IPs that the Service has until the write is stored.
    pub given_up: Vec<std::net::IpAddr>,
    /// The lease of the locks on the node ports.
    pub lease: Option<LeaseId>,
    /// The latest time at which the Service may be sent to the store.
    pub deadline: Option<tokio::time::Instant>,
}

/// The result of [`Writer::lock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locked {
    /// The caller holds all locks, under this lease.
    All(LeaseId),
    /// Somebody else holds the lock of the name at `index`, and the caller holds none.
    Busy { index: usize },
}

/// Read access to the watch caches. Never blocks; `group` is empty for the core group.
///
/// `get` and `list` leave out objects that cannot be decrypted or parsed. They are for readers to which a missing object
/// means a refusal, as a role does. Where it would allow or remove something, use `try_get` and `try_list`.
pub trait Objects: Send + Sync + 'static {
    fn get(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Option<Arc<Encoded>>;
    /// All objects of a resource, in one namespace or (`None`) everywhere.
    fn list(&self, group: &str, resource: &str, namespace: Option<&str>) -> Vec<Arc<Encoded>>;
    /// The pods of one node in one namespace.
    fn pods_on(&self, node: &str, namespace: &str) -> Vec<Arc<Encoded>> {
        let mut pods = self.list("", "pods", Some(namespace));
        pods.retain(|pod| pod.attributes.field("spec.nodeName") == Some(node));
        pods
    }
    /// The attributes of the objects that were written or deleted after `revision`; `None` if that is not known.
    fn changed_since(
        &self,
        _group: &str,
        _resource: &str,
        _revision: u64,
    ) -> Option<Vec<Arc<apimachinery::object::Attributes>>> {
        None
    }
    fn try_get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Encoded>>, Status>;
    fn try_list(
        &self,
        group: &str,
        resource: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<Arc<Encoded>>, Status>;
    /// A stored object as a client that asks for this version would get it.
    fn in_version(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        object: &Arc<Encoded>,
    ) -> Result<Value, Status>;
    /// False until the caches have first been read from the store.
    fn is_filled(&self) -> bool {
        true
    }
    /// The resource of a custom kind and whether it is namespaced.
    fn custom_kind(&self, group: &str, version: &str, kind: &str) -> Option<(String, bool)>;
    /// The current revision: the initial value of [`Objects::changes`].
    fn revision(&self, group: &str, resource: &str) -> u64 {
        *self.changes(group, resource).borrow()
    }
    /// Changes whenever an object of the resource does (the value is a revision).
    fn changes(&self, group: &str, resource: &str) -> tokio::sync::watch::Receiver<u64>;
}

/// Write access below admission and authorization, for the server's own objects. Goes through strategy, defaulting,
/// validation and storage like any other write.
#[async_trait]
pub trait Writer: Send + Sync + 'static {
    async fn create(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        object: Value,
    ) -> Result<Arc<Encoded>, Status>;
    /// `resource` may name a status subresource (`servicecidrs/status`).
    /// Optimistic update: `object` carries the resource version it was read at, or none for an unconditional one.
    async fn update(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        object: Value,
    ) -> Result<Arc<Encoded>, Status>;
    /// Applies a configuration as `manager`, forcing conflicts.
    async fn apply(
        &self,
        group: &str,
        version: &str,
        resource: &str,
        config: Value,
        manager: &str,
    ) -> Result<Arc<Encoded>, Status>;
    /// Reads the stored object, consistently.
    async fn read(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<Encoded>, Status>;
    async fn delete(&self, group: &str, resource: &str, namespace: &str, name: &str) -> Result<(), Status>;
    /// Deletes this object, and no later one of its name.
    async fn delete_object(&self, group: &str, resource: &str, object: &Encoded) -> Result<(), Status>;
    /// Takes cluster-wide locks for at most `ttl`. [`Objects`] then shows all that their earlier holders have stored.
    async fn lock(&self, names: &[String], ttl: Duration) -> Result<Locked, Status>;
    async fn unlock(&self, lease: LeaseId);
    /// Waits until [`Objects`] shows what any server has stored so far.
    async fn catch_up(&self) -> Result<(), Status>;
}

/// An impersonated user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impersonated {
    pub user: UserInfo,
    /// The verb of the constrained impersonation mode that was authorized; empty for the legacy mode.
    pub constraint: String,
}

/// Serves authentication and authorization reviews, and token requests.
#[async_trait]
pub trait Reviews: Send + Sync + 'static {
    /// Answers `tokenreviews`, `selfsubjectreviews`, `subjectaccessreviews`, `selfsubjectaccessreviews`,
    /// `localsubjectaccessreviews` and `selfsubjectrulesreviews`: the object with its status filled in. Nothing is
    /// stored. `namespace` is that of the request's path.
    async fn review(
        &self,
        user: &UserInfo,
        resource: &str,
        namespace: &str,
        object: Value,
    ) -> Result<Value, Status>;

    /// Answers a create of `serviceaccounts/token` (after admission): the TokenRequest with its status.
    async fn request_token(
        &self,
        user: &UserInfo,
        namespace: &str,
        service_account: &str,
        request: Value,
    ) -> Result<Value, Status>;

    /// The document at `/.well-known/openid-configuration`; `None` when no service account issuer is configured.
    fn openid_configuration(&self) -> Option<Value>;

    /// The key set at `/openid/v1/jwks`.
    fn jwks(&self) -> Option<Value>;

    /// Applies the `Impersonate-*` headers of a request: whom to act as, or `None` when there are no such headers.
    async fn impersonate(
        &self,
        user: &UserInfo,
        headers: &http::HeaderMap,
        request: &RequestInfo,
    ) -> Result<Option<Impersonated>, Status>;
}

/// The server's authentication, authorization and admission; `security` assembles it from the configuration.
#[derive(Clone)]
pub struct Policy {
    pub authenticator: Arc<dyn Authenticator>,
    pub authorizer: Arc<dyn Authorizer>,
    pub admission: Arc<dyn Admission>,
    pub allocators: Arc<dyn Allocators>,
    pub reviews: Arc<dyn Reviews>,
}
