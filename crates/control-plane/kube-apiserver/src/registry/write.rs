//! Creating and changing objects: defaults, ownership, admission, strategy, validation, storage, in upstream's order.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::codec::partial::{write_fields, write_json, write_name};
use apimachinery::limits::{self, BYTES_MAX, DEPTH_MAX, Extent};
use apimachinery::managed_fields::Unusual;
use apimachinery::object::{Encoded, in_order};
use apimachinery::status::{FieldError, Status};
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use storage::{LeaseId, Store};

use super::allocation::Allocation;
use super::list::not_a_number;
use super::ownership::Owner;
use super::{Entry, Registry, Stored, meta, output, ownership};
use crate::admission::versions::VersionsOf;
use crate::cache::ROOT;
use crate::http::respond;
use crate::interfaces::{
    AdmissionRequest, AdmissionTarget, Allocators, Notes, Operation, Policy, RequestInfo,
};
use crate::resource::Findings;
use crate::security::failure;

/// How many times a PUT or server-side apply tries to create a missing object whose name is then reported as taken. The
/// limit is needed because admission may report that for ever.
const CREATIONS_MAX: usize = 8;
/// How many random names are tried for an object with `generateName` before the request fails with a conflict.
const NAMES_MAX: usize = 8;
/// The part of the warning about duplicate owner references which says that mutating admission added them.
const AFTER_ADMISSION: &str = " after mutating admission happens";
/// How many levels deeper than an object its managed fields can nest: they repeat the object's fields four levels down,
/// with another level for each scalar.
const MANAGED_FIELDS_LEVELS: usize = 5;
/// The largest buffer that a thread keeps between encodings of objects.
const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// The context of one write request: the resource, the user and the options, but not the object itself.
pub struct Write<'a> {
    pub registry: &'a Registry,
    /// The resource that is written.
    pub entry: &'a Entry,
    /// The subresource that is written, such as `status`. Empty for the object as a whole.
    pub subresource: &'a str,
    pub user: &'a UserInfo,
    /// The name of the authenticated user who impersonates `user`. Empty without impersonation.
    pub impersonator: String,
    /// The admission and authorization for this write. `None` for the server's own writes, which bypass admission.
    pub policy: Option<Arc<Policy>>,
    pub dry_run: bool,
    /// The field manager that is recorded in the object's managed fields.
    pub manager: String,
    /// See [`Committed::change`](super::committed::Committed::change).
    pub change: Option<http::HeaderValue>,
    /// The request's CreateOptions, UpdateOptions, PatchOptions or DeleteOptions, which are passed to admission.
    pub options: Value,
    /// Collects the write's warnings, audit annotations and webhook latency.
    pub notes: Notes,
}

/// The change that an update applies to the stored object. Objects are in their [working
/// form](crate::resource::Resource), the API version in which the resource's rules are written. Apply configurations
/// are not.
pub enum Change<'a> {
    /// Replaces the object. The function returns the replacement, decoded and with schema defaults, and is called again
    /// for each attempt.
    Replace(&'a (dyn Fn() -> Result<Value, Status> + Send + Sync)),
    /// Computes the new object from the old one, as a patch does. The function also returns warnings.
    With(&'a (dyn Fn(&Value) -> Result<(Value, Vec<String>), Status> + Send + Sync)),
    /// Server-side apply.
    Apply { config: Value, force: bool },
}

/// A function that changes an object in place, and returns whether it changed anything.
pub type Amendment<'a> = dyn Fn(&mut Value) -> Result<bool, Status> + Send + Sync + 'a;

/// A phase of admission.
pub(super) enum Phase {
    Mutating,
    Validating,
}

/// The result of a successful create or update.
pub struct Written {
    pub object: Arc<Encoded>,
    /// True if the write created the object, and false if the object existed.
    pub created: bool,
}

impl<'a> Write<'a> {
    /// Creates a write that the API server makes on its own behalf, and that bypasses admission.
    pub fn own(registry: &'a Registry, entry: &'a Entry, user: &'a UserInfo) -> Write<'a> {
        Write {
            registry,
            entry,
            subresource: "",
            user,
            impersonator: String::new(),
            policy: None,
            dry_run: false,
            manager: "kube-apiserver".to_owned(),
            change: None,
            options: Value::Null,
            notes: Notes::default(),
        }
    }
}

/// An owned copy of a [`Write`] of a built-in resource that has passed admission. It borrows nothing from the request,
/// and so can outlive it.
pub(super) struct OwnedWrite {
    registry: Arc<Registry>,
    entry: Arc<Entry>,
    subresource: String,
    user: UserInfo,
    impersonator: String,
    manager: String,
    change: Option<http::HeaderValue>,
    dry_run: bool,
}

impl OwnedWrite {
    pub fn new(write: &Write<'_>) -> Result<OwnedWrite, Status> {
        let Entry { group, version, resource, .. } = write.entry;
        let entry = write.registry.table.load().find(group, version, resource).cloned();
        let registry = write.registry.this.upgrade();
        Ok(OwnedWrite {
            registry: registry.ok_or_else(|| Status::service_unavailable("the server is stopping"))?,
            entry: entry.ok_or_else(Status::no_such_resource)?,
            subresource: write.subresource.to_owned(),
            user: write.user.clone(),
            impersonator: write.impersonator.clone(),
            manager: write.manager.clone(),
            change: write.change.clone(),
            dry_run: write.dry_run,
        })
    }

    /// Returns a [`Write`] that continues the original one. It does not go through admission again.
    pub fn resume(&self) -> Write<'_> {
        Write {
            subresource: &self.subresource,
            impersonator: self.impersonator.clone(),
            manager: self.manager.clone(),
            change: self.change.clone(),
            dry_run: self.dry_run,
            ..Write::own(&self.registry, &self.entry, &self.user)
        }
    }
}

impl Write<'_> {
    /// The field manager to which this write's fields are attributed in the managed fields, with the subresource and
    /// the current time.
    pub fn owner(&self) -> Owner<'_> {
        let now = self.registry.clock.now_rfc3339();
        Owner { entry: self.entry, subresource: self.subresource, manager: &self.manager, now }
    }

    /// Whether an admission webhook or CEL admission policy may match this write, and so read and change the object.
    pub(super) fn has_external_admission(&self, operation: Operation) -> bool {
        let target = AdmissionTarget {
            versions: &VersionsOf::new(self.entry),
            operation,
            group: &self.entry.group,
            version: &self.entry.version,
            resource: &self.entry.resource,
            subresource: self.subresource,
        };
        self.policy.as_ref().is_some_and(|p| p.admission.shows_objects(&target))
    }

    /// Decodes a stored object into its working form, the API version in which the resource's rules are written. If no
    /// webhook, policy or conversion can read the managed fields, which are about half of the object, they are left out
    /// and returned separately as JSON text.
    pub(super) fn decode_stored(
        &self,
        operation: Operation,
        stored: &Encoded,
    ) -> Result<(Value, Option<String>), Status> {
        if self.entry.strategy.is_unstructured() || self.has_external_admission(operation) {
            return Ok((output::working(self.entry, stored)?, None));
        }
        stored.to_value_and_managed_fields().map_err(Status::internal)
    }

    /// Fails with an `Invalid` status if there are any validation `errors`.
    fn invalid(&self, name: &str, errors: Vec<FieldError>) -> Result<(), Status> {
        if errors.is_empty() {
            return Ok(());
        }

        // An Event is reported as belonging to the core group, through whichever API group it was sent.
        Err(Status::invalid(&self.entry.kind, &self.entry.storage_group, name, errors))
    }

    /// Adds the errors in the CEL expressions of a webhook configuration or admission policy to `errors`. Fields that
    /// have an error already are skipped, so a missing expression is not also reported as failing to compile.
    fn check_expressions(&self, object: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        if !self.entry.rules.has_expressions {
            return;
        }
        let stored = expression::Stored::in_object(old.unwrap_or(&Value::Null));
        let found = crate::admission::configuration::errors(&self.entry.resource, object, old, stored);
        let fresh = |e: &FieldError| !errors.iter().any(|other| other.path == e.path);
        let fresh: Vec<FieldError> = found.into_iter().filter(fresh).collect();
        errors.extend(fresh);
    }

    /// Runs one phase of admission on `object`, which the mutating phase may change. For the subresource `scale`,
    /// admission sees the object's Scale instead.
    pub(super) async fn admit(
        &mut self,
        operation: Operation,
        namespace: &str,
        name: &str,
        object: &mut Value,
        old: Option<&Value>,
        phase: Phase,
    ) -> Result<(), Status> {
        let strategy = &self.entry.strategy;
        let Some(scale) = strategy.scale().filter(|_| self.subresource == "scale") else {
            return self.admit_as_given(operation, namespace, name, object, old, phase).await;
        };

        let scale_of = |object: &Value| {
            let mut object = object.clone();
            strategy.to_request(&mut object);
            scale.of(&object)
        };
        let (requested, old) = (scale_of(object), old.map(scale_of));
        let mut admitted = requested.clone();
        Box::pin(self.admit_as_given(operation, namespace, name, &mut admitted, old.as_ref(), phase)).await?;
        if admitted["spec"] != requested["spec"] {
            strategy.to_request(object);
            scale.apply(&admitted, object);
            strategy.read_request(object);
        }
        Ok(())
    }

    /// Before an RBAC object is admitted, waits until the cached roles are up to date, unless the user is in
    /// `system:masters`. Fails with a 503 if the cache does not catch up. A grant outlasts the permissions of its
    /// author, so the check against privilege escalation must not use outdated roles.
    async fn wait_for_roles(&self) -> Result<(), Status> {
        if self.entry.group != "rbac.authorization.k8s.io" || self.user.in_group(SYSTEM_MASTERS) {
            return Ok(());
        }
        match Box::pin(self.registry.cache.catch_up()).await.map_err(|e| respond::store_error(&e))? {
            true => Ok(()),
            false => Err(Status::service_unavailable("the roles are not up to date yet").retry_after(1)),
        }
    }

    /// Runs one phase of admission on `object` itself, never on a Scale derived from it. Does nothing for the server's
    /// own writes.
    async fn admit_as_given(
        &mut self,
        operation: Operation,
        namespace: &str,
        name: &str,
        object: &mut Value,
        old: Option<&Value>,
        phase: Phase,
    ) -> Result<(), Status> {
        let Some(policy) = self.policy.clone() else { return Ok(()) };
        if let Some(why) = self.entry.strategy.refuses_new()
            && operation == Operation::Create
            && self.subresource.is_empty()
        {
            return Err(Status::forbidden(&self.entry.resource, &self.entry.group, name, why));
        }

        if matches!(phase, Phase::Validating) {
            self.wait_for_roles().await?;
        }
        let kind = match self.entry.subresource(self.subresource) {
            Some(s) if !self.subresource.is_empty() => &s.kind,
            _ => &self.entry.kind,
        };

        let mut request = AdmissionRequest {
            versions: &VersionsOf::new(self.entry),
            operation,
            group: &self.entry.group,
            version: &self.entry.version,
            kind,
            resource: &self.entry.resource,
            subresource: self.subresource,
            namespace,
            name,
            user: self.user,
            dry_run: self.dry_run,
            options: &self.options,
            object,
            old_object: old,
            notes: &mut self.notes,
        };

        match phase {
            Phase::Mutating => policy.admission.admit(&mut request).await?,
            Phase::Validating => return policy.admission.validate(&mut request).await,
        }
        if self.subresource != "scale" {
            self.entry.strategy.prune(object);
        }
        Ok(())
    }

    /// Removes duplicate owner references from an object, and adds a warning if it had any. `when` is inserted into the
    /// warning: it is empty, or [`AFTER_ADMISSION`].
    fn drop_duplicate_owners(&mut self, object: &mut Value, when: &str) {
        if let Some(duplicates) = meta::distinct_owners(meta::metadata(object)) {
            self.notes.warnings.push(format!(
                ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, \
                 and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {duplicates}"
            ));
        }
    }

    /// Stores a new object, given in its [working form](crate::resource::Resource) (the API version in which the
    /// resource's rules are written), after defaults, admission and validation. A dry run stores nothing.
    pub async fn create(&mut self, namespace: &str, mut object: Value) -> Result<Written, Status> {
        let entry = self.entry;
        meta::wipe_system_fields(meta::metadata(&mut object));
        self.drop_duplicate_owners(&mut object, "");
        let has_own_labels = has_labels(&object);
        entry.strategy.defaults(&mut object);

        // Record who owns which field. Webhooks for admission or conversion need that record inside the object.
        let has_external_admission = self.has_external_admission(Operation::Create);
        let managed = match has_external_admission || entry.strategy.is_unstructured() {
            true => Err(Unusual),
            // Nothing reads the managed fields before they are stored, so they are written directly as JSON text.
            false => ownership::created_json(&self.owner(), &object),
        };
        let managed = managed.unwrap_or_else(|Unusual| {
            ownership::created(&self.owner(), &mut object);
            None
        });

        self.finish_create(namespace, Draft { object, managed, has_own_labels, has_external_admission }).await
    }

    /// Runs mutating admission on a new object, gives it a UID and a name, and stores it.
    async fn finish_create(&mut self, namespace: &str, draft: Draft) -> Result<Written, Status> {
        let Draft { mut object, managed, has_own_labels, has_external_admission } = draft;
        let (entry, registry) = (self.entry, self.registry);
        if entry.namespaced {
            meta::set(&mut object, "namespace", namespace);
        }

        let name = meta::text(&object, "name").to_owned();
        let namespace_seen = entry.namespace_of(namespace, &name).to_owned();
        self.admit(Operation::Create, &namespace_seen, &name, &mut object, None, Phase::Mutating).await?;
        if has_external_admission {
            self.drop_duplicate_owners(&mut object, AFTER_ADMISSION);
            entry.strategy.defaults(&mut object);
        }
        if !has_own_labels {
            entry.rules.forget_inherited_labels(&mut object);
        }

        let metadata = meta::metadata(&mut object);
        metadata.insert("uid".to_owned(), apimachinery::names::uid().into());
        metadata.insert("creationTimestamp".to_owned(), registry.clock.now_rfc3339().into());
        if entry.namespaced {
            metadata.insert("namespace".to_owned(), namespace.into());
        } else {
            metadata.remove("namespace");
        }

        let base = meta::text(&object, "generateName").to_owned();
        let managed = managed.as_deref();
        if !meta::text(&object, "name").is_empty() || base.is_empty() {
            return self.insert(namespace, &namespace_seen, object, managed).await;
        }

        // Each name is prepared, validated and admitted anew: some kinds repeat it in labels, and policies may
        // judge it.
        let mut unnamed = Vec::with_capacity(1024);
        write_json(&mut unnamed, &object);
        let mut attempts = 0;
        loop {
            let name = apimachinery::names::generate(&base);
            meta::set(&mut object, "name", name.as_str());
            match self.insert(namespace, &namespace_seen, object, managed).await {
                Err(status) if status.reason == "AlreadyExists" => attempts += 1,
                done => return done,
            }
            if attempts == NAMES_MAX {
                return Err(Status::generate_name_conflict(&entry.resource, &entry.group, &name));
            }
            object = serde_json::from_slice(&unnamed).map_err(Status::internal)?;
        }
    }

    /// Prepares, validates and stores a new object that has passed mutating admission. `namespace_seen` is the
    /// namespace that admission is told, which for a Namespace is its own name. `managed` has the managed fields as
    /// JSON, unless they are in the object.
    async fn insert(
        &mut self,
        namespace: &str,
        namespace_seen: &str,
        mut object: Value,
        managed: Option<&str>,
    ) -> Result<Written, Status> {
        let entry = self.entry;
        entry.rules.record_requester(&mut object, self.user);
        self.notes.warnings.extend(entry.strategy.drop_unserved(&mut object, None));
        self.notes.warnings.extend((entry.rules.warnings_before_create)(&object));
        entry.strategy.prepare_for_create(&mut object);
        if entry.rules.named_by_uid && meta::text(&object, "name").is_empty() {
            meta::set(&mut object, "name", apimachinery::names::uid());
        }

        let name = meta::text(&object, "name").to_owned();
        let mut errors = entry.strategy.validate(&object);
        self.check_expressions(&object, None, &mut errors);
        self.invalid(&name, errors)?;
        self.notes.warnings.extend(entry.strategy.warnings("", &object, None));

        // A Service gets its addresses and ports here. They are released unless the write reaches the store.
        let mut allocation = self.allocate(&mut object, None).await?;
        let written =
            self.admit_and_insert(namespace, namespace_seen, object, managed, &mut allocation).await;
        allocation.release().await;
        written
    }

    /// Passes a complete new object through validating admission, encodes it and stores it. If the write reaches the
    /// store, this empties `allocation` (a Service's reserved addresses and ports), so that the caller does not release
    /// it.
    async fn admit_and_insert(
        &mut self,
        namespace: &str,
        namespace_seen: &str,
        mut object: Value,
        managed: Option<&str>,
        allocation: &mut Allocation,
    ) -> Result<Written, Status> {
        let entry = self.entry;
        let cache = self.registry.cache_of(entry)?;
        let name = meta::text(&object, "name").to_owned();
        self.admit(Operation::Create, namespace_seen, &name, &mut object, None, Phase::Validating).await?;

        // A resourceVersion that is not a number counts as none. A dry run accepts any.
        let given = meta::text(&object, "resourceVersion").parse::<u64>().unwrap_or(0);
        if given != 0 && !self.dry_run {
            return Err(Status::unknown("resourceVersion should not be set on objects to be created"));
        }

        entry.strategy.to_stored(&mut object)?;
        let mut encoded = encode_with(entry, &mut object, managed);
        check_limits(&encoded, &object, None)?;

        if self.dry_run {
            return match cache.get(&entry.key(namespace, &name)) {
                Some(there) => Err(self.already_exists(&name, Some(&there))),
                // A dry run returns the resourceVersion that was sent.
                None if given != 0 => {
                    let object = Arc::new(Encoded { resource_version: given, ..encoded });
                    Ok(Written { object, created: true })
                }
                None => Ok(Written { object: without_revision(encoded), created: true }),
            };
        }

        let is_apply = object["metadata"]["managedFields"][0]["operation"] == "Apply";
        // A decoded object is ten times the size of its JSON, so it is not kept during the wait for the disk.
        drop(object);
        let (key, lease) = (entry.key(namespace, encoded.name()), self.lease().await?);
        match self.put_to_fit(&key, None, &mut encoded, lease, std::mem::take(allocation), is_apply).await? {
            Stored::Done { revision } => {
                let object = Arc::new(Encoded { resource_version: revision, ..encoded });
                Ok(Written { object, created: true })
            }
            Stored::Changed(there) => Err(self.already_exists(encoded.name(), there.as_deref())),
        }
    }

    /// The `AlreadyExists` error for a name that the object `existing` has. The message says if that object is being
    /// deleted, because the name may then be free soon.
    fn already_exists(&self, name: &str, existing: Option<&Encoded>) -> Status {
        let mut status = Status::already_exists(&self.entry.resource, &self.entry.group, name);
        if existing.is_some_and(|object| object.attributes.deleting) {
            status.message = format!("object is being deleted: {}", status.message);
        }
        status
    }

    /// The store lease to write the object with: a shared lease for Events, which expire, and otherwise 0 for none.
    async fn lease(&self) -> Result<LeaseId, Status> {
        if !self.entry.rules.expires {
            return Ok(0);
        }
        Box::pin(self.registry.leases.for_events(&*self.registry.store, &self.registry.clock)).await
    }

    /// The allocators of cluster IPs and node ports. `None` if the resource's objects need neither.
    pub(super) fn allocators(&self) -> Option<Arc<dyn Allocators>> {
        if !self.entry.rules.allocates {
            return None;
        }
        // The server's own writes have no policy, but their Services take addresses like any other.
        self.registry.policy.load_full().map(|policy| policy.allocators.clone())
    }

    /// Gives a Service its cluster IPs and node ports, and returns their reservation. `old` is the stored Service, for
    /// an update. A dry run reserves nothing. Does nothing for other resources, or for a subresource.
    async fn allocate(&self, object: &mut Value, old: Option<&Value>) -> Result<Allocation, Status> {
        match self.allocators().filter(|_| self.subresource.is_empty()) {
            None => Ok(Allocation::default()),
            Some(allocators) if self.dry_run => {
                allocators.preview(object, old).map(|()| Allocation::default())
            }
            Some(allocators) => Box::pin(Allocation::reserve(allocators, object, old)).await,
        }
    }

    /// Applies `change` to a stored object. If another write comes first, the update is repeated on the newer object,
    /// unless the request specifies a resource version. Only the request's timeout limits the repetitions. A
    /// server-side apply creates a missing object, and so does a PUT if the resource allows that. An update that
    /// releases a terminating object from its last finalizer may delete it.
    pub async fn update(
        &mut self,
        namespace: &str,
        name: &str,
        change: Change<'_>,
    ) -> Result<Written, Status> {
        let mut allocation = Allocation::default();
        let written = self.update_until_stored(namespace, name, change, &mut allocation).await;
        allocation.release().await;
        written
    }

    /// The retry loop of [`Write::update`]. If the last attempt does not reach the store, the addresses and ports that
    /// it reserved are left in `allocation` for the caller to release.
    async fn update_until_stored(
        &mut self,
        namespace: &str,
        name: &str,
        change: Change<'_>,
        allocation: &mut Allocation,
    ) -> Result<Written, Status> {
        let (entry, registry) = (self.entry, self.registry);
        let cache = registry.cache_of(entry)?;
        let key = entry.key(namespace, name);
        let mut fresh = false;
        let mut current = cache.get(&key);
        if current.is_none() {
            current = registry.read(cache, &key).await?;
            fresh = true;
        }

        let warnings = self.notes.warnings.len();
        let mut creations = 0;
        loop {
            allocation.release().await;
            self.notes.warnings.truncate(warnings);
            let Some(stored) = current.clone() else {
                creations += 1;
                match Box::pin(self.create_instead(namespace, name, &change)).await {
                    // Another client created the object first, so update that object.
                    Err(status) if status.reason == "AlreadyExists" && creations < CREATIONS_MAX => {
                        current = registry.read(cache, &key).await?;
                        fresh = true;
                        continue;
                    }
                    done => return done,
                }
            };

            let (mut old, mut managed) = match (&change, self.subresource) {
                (Change::Replace(_), "status") => self.decode_stored(Operation::Update, &stored)?,
                _ => (output::working(entry, &stored)?, None),
            };
            let attempted =
                self.change_once(namespace, name, &mut old, &mut managed, &change, allocation).await;
            let needs_write = match &attempted {
                Ok(new) => {
                    !meta::same(new, &old)
                        || should_remove(entry, new, &old)
                        || registry.is_stale(cache, &key)
                        || entry.strategy.differs_from_stored(new, &stored)?
                        // This is how a storage version migration rewrites an object. Controllers repeat applies and
                        // status updates too often to read the store for them.
                        || self.subresource.is_empty()
                            && !matches!(change, Change::Apply { .. })
                            && Box::pin(registry.has_foreign_encoding(cache, &key)).await?
                }
                Err(_) => false,
            };

            if !needs_write && !fresh {
                // The cache may lag, so a failure or "nothing changed" is not final until the stored object is
                // confirmed.
                let now = registry.read(cache, &key).await?;
                fresh = true;
                if now.as_ref().map(|n| n.resource_version) != Some(stored.resource_version) {
                    current = now;
                    continue;
                }
            }
            if !needs_write {
                // Nor is either final under an outdated CRD schema, which may have pruned the change.
                registry.check_definition(entry, stored.resource_version).await?;
            }
            let mut new = attempted?;
            if !needs_write {
                return Ok(Written { object: stored, created: false });
            }

            let removing = should_remove(entry, &new, &old);
            if !removing {
                entry.strategy.to_stored(&mut new)?;
            }
            let mut encoded = encode_with(entry, &mut new, managed.as_deref());
            if !removing {
                check_limits(&encoded, &new, Some(&stored))?;
            }
            // The watch cache keeps recent revisions, and few updates change labels or selectable fields.
            if encoded.attributes == stored.attributes {
                encoded.attributes = stored.attributes.clone();
            }
            // The decoded objects are large, so they are not kept during the wait for the disk.
            drop((new, old));

            if self.dry_run {
                let object = Encoded { resource_version: stored.resource_version, ..encoded };
                return Ok(Written { object: Arc::new(object), created: false });
            }

            let outcome = if removing {
                self.remove(&key, &stored).await
            } else {
                let lease = self.lease().await?;
                let is_apply = matches!(change, Change::Apply { .. });
                self.put_to_fit(
                    &key,
                    Some(&stored),
                    &mut encoded,
                    lease,
                    std::mem::take(allocation),
                    is_apply,
                )
                .await
            };
            match outcome? {
                Stored::Done { revision } => {
                    let object = Arc::new(Encoded { resource_version: revision, ..encoded });
                    return Ok(Written { object, created: false });
                }
                Stored::Changed(now) => {
                    current = now;
                    fresh = true;
                }
            }
        }
    }

    /// Builds the Conflict error for a request that expects the UID `expected`, while the stored object has `actual`.
    fn uid_conflict(
        &self,
        namespace: &str,
        name: &str,
        expected: &str,
        actual: &str,
    ) -> Result<Status, Status> {
        let entry = self.entry;
        let cache = self.registry.cache_of(entry)?;
        // Upstream's dry run ends before the store adds its root to the key, so its message lacks the root.
        let root = if self.dry_run { "/" } else { ROOT };
        let why = format!(
            "StorageError: invalid object, Code: 4, Key: {root}{}{}, ResourceVersion: 0, AdditionalErrorMsg: \
             Precondition failed: UID in precondition: {expected}, UID in object meta: {actual}",
            cache.prefix(),
            entry.key(namespace, name)
        );
        Ok(Status::conflict(&entry.resource, &entry.group, name, why))
    }

    /// Merges a server-side apply's `config` into `old` (`None` for a new object), and returns the result. `force`
    /// takes over fields of other managers. Fails if the result has another name than `name`, for which the request was
    /// authorized.
    fn applied(&self, name: &str, old: Option<&Value>, config: &Value, force: bool) -> Result<Value, Status> {
        let new = ownership::applied(&self.owner(), old, config, force)?;
        match meta::text(&new, "name") {
            same if same == name => Ok(new),
            other => Err(Status::bad_request(format!(
                "the name of the object ({other}) does not match the name on the URL ({name})"
            ))),
        }
    }

    /// Checks that the user may create the object. An update or patch that creates its object has so far been
    /// authorized only to change one.
    async fn authorize_create(&self, namespace: &str, name: &str) -> Result<(), Status> {
        let Some(policy) = &self.policy else { return Ok(()) };
        let request = RequestInfo {
            verb: "create".to_owned(),
            is_resource: true,
            group: self.entry.group.clone(),
            version: self.entry.version.clone(),
            resource: self.entry.resource.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..RequestInfo::default()
        };
        failure::require(&*policy.authorizer, self.user, &request).await
    }

    /// Handles an update of an object that does not exist. A server-side apply creates the object, and so does a PUT if
    /// the resource allows that. Any other change fails with `NotFound`.
    async fn create_instead(
        &mut self,
        namespace: &str,
        name: &str,
        change: &Change<'_>,
    ) -> Result<Written, Status> {
        let entry = self.entry;
        let missing = || Status::not_found(&entry.resource, &entry.group, name);
        match change {
            Change::Replace(replacement) if self.subresource.is_empty() && entry.rules.create_on_update => {
                let mut object = replacement()?;
                let uid = meta::text(&object, "uid");
                if !uid.is_empty() {
                    return Err(self.uid_conflict(namespace, name, uid, "")?);
                }
                meta::clear(&mut object, "resourceVersion");
                self.authorize_create(namespace, name).await?;
                self.create(namespace, object).await
            }
            Change::Apply { config, force } if self.subresource.is_empty() => {
                if !meta::text(config, "uid").is_empty() {
                    return Err(Status::conflict(
                        &entry.resource,
                        &entry.group,
                        name,
                        format!(
                            "uid mismatch: the provided object specified uid {}, and no existing object was found",
                            meta::text(config, "uid")
                        ),
                    ));
                }
                let mut object = self.applied(name, None, config, *force)?;
                self.authorize_create(namespace, name).await?;
                meta::wipe_system_fields(meta::metadata(&mut object));
                let has_own_labels = has_labels(&object);
                entry.strategy.defaults(&mut object);
                meta::clear(&mut object, "resourceVersion");
                let draft = Draft { object, managed: None, has_own_labels, has_external_admission: true };
                self.finish_create(namespace, draft).await
            }
            _ => Err(missing()),
        }
    }

    /// Makes one attempt at an update without storing it: applies `change` to `old`, runs admission and validation, and
    /// returns the new object. `managed` may hold the managed fields as JSON, as in [`ownership::updated_apart`].
    async fn change_once(
        &mut self,
        namespace: &str,
        name: &str,
        old: &mut Value,
        managed: &mut Option<String>,
        change: &Change<'_>,
        allocation: &mut Allocation,
    ) -> Result<Value, Status> {
        let entry = self.entry;
        let mut new = match change {
            Change::Replace(replacement) => replacement()?,
            Change::With(compute) => {
                let (new, warnings) = compute(old)?;
                self.notes.warnings.extend(warnings);
                new
            }
            Change::Apply { config, force } => self.applied(name, Some(&*old), config, *force)?,
        };

        let current = meta::text(old, "resourceVersion").to_owned();
        match meta::text(&new, "resourceVersion") {
            "" | "0"
                if entry.rules.allows_unconditional_update(&entry.version)
                    || matches!(change, Change::Apply { .. }) => {}
            "" | "0" => {
                let path = apimachinery::field_path::Path::new("metadata").child("resourceVersion");
                let error = FieldError::invalid(&path, 0, "must be specified for an update");
                // Upstream says the resource where the kind should be.
                return Err(Status::invalid(&entry.resource, &entry.group, name, vec![error]));
            }
            given if given == current => {}
            given if given.parse::<u64>().is_err() => {
                let why = given.parse::<u64>().err().map(|e| not_a_number("ParseUint", given, &e));
                return Err(Status::unknown(why.unwrap_or_default()));
            }
            _ => {
                return Err(Status::conflict(
                    &entry.resource,
                    &entry.group,
                    name,
                    apimachinery::status::MODIFIED,
                ));
            }
        }

        meta::set(&mut new, "resourceVersion", current);
        let (uid, old_uid) = (meta::text(&new, "uid"), meta::text(old, "uid"));
        // A patch that would change the UID is refused later, by validation.
        if matches!(change, Change::Replace(_)) && !uid.is_empty() && uid != old_uid {
            return Err(self.uid_conflict(namespace, name, uid, old_uid)?);
        }
        if entry.namespaced && meta::text(&new, "namespace").is_empty() {
            meta::set(&mut new, "namespace", namespace);
        }
        if meta::text(&new, "name").is_empty() {
            meta::set(&mut new, "name", name);
        }
        if matches!(change, Change::Replace(_)) {
            self.drop_duplicate_owners(&mut new, "");
        }
        entry.strategy.defaults(&mut new);
        if !matches!(change, Change::Apply { .. }) {
            ownership::updated_apart(&self.owner(), old, &mut new, managed)?;
        }

        let old = &*old;
        let namespace_seen = entry.namespace_of(namespace, name);
        // The built-in plugins leave status updates unchanged.
        let may_mutate = self.subresource != "status" || self.has_external_admission(Operation::Update);
        self.admit(Operation::Update, namespace_seen, name, &mut new, Some(old), Phase::Mutating).await?;
        self.drop_duplicate_owners(&mut new, AFTER_ADMISSION);
        if may_mutate {
            entry.strategy.defaults(&mut new);
        }

        let now = || self.registry.clock.now_rfc3339();
        if self.subresource.is_empty() {
            self.notes.warnings.extend(entry.strategy.drop_unserved(&mut new, Some(old)));
        }
        entry.strategy.prepare_for_update(self.subresource, &mut new, old, &now);
        let Findings { mut errors, warnings } = entry.strategy.validate_update(self.subresource, &new, old);
        if self.subresource.is_empty() {
            self.check_expressions(&new, Some(old), &mut errors);
        }
        self.notes.warnings.extend(warnings);
        self.invalid(name, errors)?;
        self.notes.warnings.extend(entry.strategy.warnings(self.subresource, &new, Some(old)));

        *allocation = self.allocate(&mut new, Some(old)).await?;
        self.admit(Operation::Update, namespace_seen, name, &mut new, Some(old), Phase::Validating).await?;
        if matches!(change, Change::Apply { .. }) {
            ownership::keep_times_if_unchanged(&mut new, old);
        }
        Ok(new)
    }

    /// Like [`Write::amend`], but `change` returns a new object, or `None` to leave the object as it is.
    pub async fn edit(
        &self,
        namespace: &str,
        name: &str,
        change: &(dyn Fn(&Value) -> Result<Option<Value>, Status> + Send + Sync),
    ) -> Result<Arc<Encoded>, Status> {
        let amend = |object: &mut Value| {
            let Some(new) = change(object)? else { return Ok(false) };
            let changed = !meta::same(&new, object);
            *object = new;
            Ok(changed)
        };
        self.amend(namespace, name, &amend).await
    }

    /// Changes the stored object in place, bypassing admission, managed fields and the strategy's preparation. This is
    /// for subresources that set one field themselves (binding, eviction, deletion marks). `change` must not read the
    /// managed fields, which stay as they are, nor the fields that the subresource declares as unread.
    pub async fn amend(
        &self,
        namespace: &str,
        name: &str,
        change: &Amendment<'_>,
    ) -> Result<Arc<Encoded>, Status> {
        match self.amend_partially(namespace, name, change).await? {
            Some(written) => Ok(written),
            None => self.amend_whole(namespace, name, change).await,
        }
    }

    /// Like [`Write::amend`], but `change` may also read the fields that the subresource declares as unread.
    pub(super) async fn amend_whole(
        &self,
        namespace: &str,
        name: &str,
        change: &Amendment<'_>,
    ) -> Result<Arc<Encoded>, Status> {
        let (entry, registry) = (self.entry, self.registry);
        let cache = registry.cache_of(entry)?;
        let key = entry.key(namespace, name);
        loop {
            let stored = registry
                .read(cache, &key)
                .await?
                .ok_or_else(|| Status::not_found(&entry.resource, &entry.group, name))?;
            let (mut object, managed) = stored.to_value_and_managed_fields().map_err(Status::internal)?;
            if !change(&mut object)? {
                return Ok(stored);
            }

            let encoded = encode_with(entry, &mut object, managed.as_deref());
            // Evictions and deletions skip the limits, so that an object of any size can be removed.
            if self.subresource != "eviction" && !meta::is_deleting(&object) {
                check_limits(&encoded, &object, Some(&stored))?;
            }
            drop(object);
            if self.dry_run {
                return Ok(Arc::new(Encoded { resource_version: stored.resource_version, ..encoded }));
            }
            if let Stored::Done { revision } =
                self.put(&key, Some(&stored), &encoded, 0, Allocation::default()).await?
            {
                return Ok(Arc::new(Encoded { resource_version: revision, ..encoded }));
            }
        }
    }
}

/// Whether an update from `old` to `new` should delete the object: it is terminating, and neither a finalizer nor
/// anything else blocks its removal any more.
pub fn should_remove(entry: &Entry, new: &Value, old: &Value) -> bool {
    if !meta::is_deleting(old) || !meta::finalizers(new).is_empty() {
        return false;
    }
    match entry.rules.held {
        Some(held) => !held(new),
        None => old["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0) == 0,
    }
}

/// A new object with its defaults, before mutating admission.
struct Draft {
    object: Value,
    /// The managed fields as JSON, unless they are in the object.
    managed: Option<String>,
    /// Whether the object had labels before it got its defaults.
    has_own_labels: bool,
    /// Whether a webhook or policy may change the object, which then needs its defaults again.
    has_external_admission: bool,
}

fn has_labels(object: &Value) -> bool {
    object["metadata"]["labels"].as_object().is_some_and(|labels| !labels.is_empty())
}

/// Refuses an object that is too large or too deeply nested, with its defaults and managed fields, for a client to send
/// back in a request. An object that was over a limit already passes if it does not grow. `decoded` is the value that
/// `new` was encoded from. That value may lack the managed fields, and the parts that were copied from `stored`, the
/// previous version.
pub(super) fn check_limits(new: &Encoded, decoded: &Value, stored: Option<&Encoded>) -> Result<(), Status> {
    // Only an object near a limit is worth measuring exactly.
    if new.body.len() <= BYTES_MAX && !limits::is_deeper(decoded, DEPTH_MAX - MANAGED_FIELDS_LEVELS) {
        return Ok(());
    }

    let before = || stored.map(|stored| Extent::of_json(&stored.body)).unwrap_or_default();
    Ok(Extent::of_json(&new.body).check_change(before)?)
}

/// Encodes an object for storage; removes its resource version.
pub fn encode(entry: &Entry, object: &mut Value) -> Encoded {
    encode_with(entry, object, None)
}

/// Like [`encode`], but `managed` may supply the object's managed fields as JSON text.
pub(super) fn encode_with(entry: &Entry, object: &mut Value, managed: Option<&str>) -> Encoded {
    let write = |out: &mut Vec<u8>, name: &str, value: &Value| match (name, value.as_object(), managed) {
        ("metadata", Some(metadata), Some(managed)) => write_metadata(out, metadata, managed),
        _ => write_json(out, value),
    };
    thread_local! {
        /// A reused buffer to encode into, so that each body is then allocated once, in its exact size.
        static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    }

    meta::clear(object, "resourceVersion");
    let body = SCRATCH.with_borrow_mut(|scratch| {
        scratch.clear();
        match object.as_object() {
            Some(fields) if entry.strategy.is_unstructured() => write_fields(scratch, fields.iter(), write),
            Some(fields) => write_fields(scratch, in_order(fields), write),
            None => write_json(scratch, object),
        }
        let body = Bytes::copy_from_slice(scratch);
        if scratch.capacity() > SCRATCH_BYTES_MAX {
            *scratch = Vec::new();
        }
        body
    });
    Encoded::with_value(body, 0, object, entry.strategy.selectable_fields(object))
}

/// Writes `metadata` as JSON, with the JSON text `managed` inserted as `managedFields` in alphabetical order.
fn write_metadata(out: &mut Vec<u8>, metadata: &Map<String, Value>, managed: &str) {
    const NAME: &str = "managedFields";
    let mut is_pending = true;
    out.push(b'{');
    let mut separator: &[u8] = b"";
    let mut put = |out: &mut Vec<u8>, name: &str, value: &dyn Fn(&mut Vec<u8>)| {
        out.extend_from_slice(std::mem::replace(&mut separator, b","));
        write_name(out, name);
        value(out);
    };

    for (name, value) in metadata {
        if name.as_str() == NAME {
            continue;
        }
        if is_pending && name.as_str() > NAME {
            is_pending = false;
            put(out, NAME, &|out| out.extend_from_slice(managed.as_bytes()));
        }
        put(out, name, &|out| write_json(out, value));
    }
    if is_pending {
        put(out, NAME, &|out| out.extend_from_slice(managed.as_bytes()));
    }
    out.push(b'}');
}

/// Marks an object that is not stored, such as the result of a dry run, to be served without a resource version.
pub fn without_revision(object: Encoded) -> Arc<Encoded> {
    Arc::new(Encoded { splice: 0, ..object })
}

/// The store leases that make Events expire. All Events that are written within the same minute share one lease.
pub struct Leases {
    ttl_seconds: i64,
    /// The current lease, with the Unix time in seconds at which it was granted.
    events: Mutex<Option<(i64, LeaseId)>>,
    /// Held while a lease is granted, so that concurrent writes do not each get their own.
    granting: tokio::sync::Mutex<()>,
}

/// How long one lease is used for new Events before the next is granted.
const EVENT_BUCKET_SECONDS: i64 = 60;

impl Leases {
    pub fn new(event_ttl: Duration) -> Leases {
        let ttl_seconds = i64::try_from(event_ttl.as_secs()).unwrap_or(i64::MAX / 2);
        Leases { ttl_seconds, events: Mutex::default(), granting: tokio::sync::Mutex::default() }
    }

    /// Returns the lease for an Event that is written now, granting a new one if the current one is too old.
    async fn for_events(&self, store: &dyn Store, clock: &Clock) -> Result<LeaseId, Status> {
        let now = clock.now().as_second();
        let usable = |bucket: Option<(i64, LeaseId)>| {
            bucket
                .filter(|(since, _)| (0..EVENT_BUCKET_SECONDS).contains(&(now - since)))
                .map(|(_, lease)| lease)
        };
        if let Some(lease) = usable(*self.events.lock()) {
            return Ok(lease);
        }

        let _one = self.granting.lock().await;
        if let Some(lease) = usable(*self.events.lock()) {
            return Ok(lease);
        }
        let ttl = self.ttl_seconds + EVENT_BUCKET_SECONDS;
        let lease = store.lease_grant(ttl).await.map_err(|e| respond::store_error(&e))?;
        *self.events.lock() = Some((now, lease));
        Ok(lease)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::interfaces::Admission;
    use crate::registry::access::Access;
    use crate::registry::testing::{lagging_registry, put};

    /// Lets another object take the first name that it sees.
    struct Rival(Arc<Registry>, Mutex<Vec<String>>);

    #[async_trait::async_trait]
    impl Admission for Rival {
        async fn admit(&self, _: &mut AdmissionRequest<'_>) -> Result<(), Status> {
            Ok(())
        }

        async fn validate(&self, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
            self.1.lock().push(request.name.to_owned());
            let first = self.1.lock().len() == 1;
            if first {
                put(&self.0, request.group, request.resource, request.object.clone()).await;
            }
            Ok(())
        }
    }

    async fn policy(registry: &Arc<Registry>) -> Policy {
        let access = Arc::new(Access(registry.clone()));
        let (families, tasks) = (Default::default(), Default::default());
        crate::security::build(Default::default(), access.clone(), access, &families, &tasks).await.unwrap().0
    }

    #[tokio::test]
    async fn what_a_webhook_or_policy_adds_has_defaults_for_the_next_step() {
        use crate::interfaces::Versions as _;

        let (registry, _data) = lagging_registry();
        let table = registry.table.load_full();
        let versions = VersionsOf::new(table.find_any("", "pods").unwrap());
        let sidecar = json!({"name": "sidecar", "image": "i", "resources": {"limits": {"cpu": "50m"}}});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": {"containers": [sidecar]}});
        let restored = versions.restore(pod.clone(), &pod).unwrap();
        assert_eq!(restored["spec"]["containers"][0]["resources"]["requests"]["cpu"], "50m");
        let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {}, "target": {"name": "n"}});
        assert_eq!(versions.restore(binding.clone(), &binding).unwrap(), binding);
    }

    #[tokio::test]
    async fn what_a_webhook_or_policy_adds_is_decoded_like_a_request() {
        use crate::interfaces::Versions as _;

        let (registry, _data) = lagging_registry();
        let table = registry.table.load_full();
        let versions = VersionsOf::new(table.find_any("", "pods").unwrap());
        let restore = |object: Value| versions.restore(object.clone(), &object);
        let pod = |sidecar: Value| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": {"containers": [sidecar]}});

        let sidecar = json!({"name": "s", "unknown": 1, "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": 1}}});
        let restored = restore(pod(sidecar)).unwrap();
        let sidecar = &restored["spec"]["containers"][0];
        assert_eq!(sidecar.get("unknown"), None);
        assert_eq!(sidecar["ports"][0]["protocol"], "TCP");
        assert_eq!(sidecar["resources"]["limits"]["cpu"], "1");

        assert!(restore(pod(json!({"name": "s", "env": [{"name": "PORT", "value": 80}]}))).is_err());
        assert!(restore(json!({"kind": "Binding", "metadata": {"labels": {"a": true}}})).is_err());
    }

    #[tokio::test]
    async fn a_generated_name_that_is_taken_is_replaced_and_admitted_again() {
        let (registry, _data) = lagging_registry();
        let rival = Arc::new(Rival(registry.clone(), Mutex::default()));
        let policy = Some(Arc::new(Policy { admission: rival.clone(), ..policy(&registry).await }));
        let (table, user) = (registry.table.load_full(), UserInfo::default());
        let mut write =
            Write { policy, ..Write::own(&registry, table.find_any("", "configmaps").unwrap(), &user) };
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"generateName": "a-"}});
        let made = write.create("n", object).await.unwrap().object;
        let seen = rival.1.lock().clone();
        assert_eq!(seen[1..], [made.name()]);
        assert_ne!(seen[0], seen[1]);
    }

    #[tokio::test]
    async fn only_a_job_that_is_sent_without_labels_gets_the_generated_ones() {
        let (registry, _data) = lagging_registry();
        let (table, user) = (registry.table.load_full(), UserInfo::default());
        let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
        let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": spec});
        for (name, labels, want) in [("none", json!({}), 5), ("same", json!({"app": "a"}), 1)] {
            let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name, "labels": labels},
                "spec": {"template": template}});
            let mut write = Write::own(&registry, table.find_any("batch", "jobs").unwrap(), &user);

            let stored = write.create("n", job).await.unwrap().object;

            let stored: Value = serde_json::from_slice(&stored.parts().concat()).unwrap();
            assert_eq!(stored["metadata"]["labels"].as_object().unwrap().len(), want, "{stored}");
        }
    }

    #[tokio::test]
    async fn grants_are_not_judged_by_outdated_roles() {
        const RBAC: &str = "rbac.authorization.k8s.io";
        let (registry, _data) = lagging_registry();
        let policy = Some(Arc::new(policy(&registry).await));
        // The caches are filled, and then fall behind.
        let following = tokio::spawn(registry.cache.clone().run(registry.ending.clone()));
        put(&registry, RBAC, "clusterroles", json!({"metadata": {"name": "first"}})).await;
        assert!(registry.cache.wait_for(1, Duration::from_secs(30)).await);
        registry.ending.cancel();
        following.await.unwrap();
        let role = json!({"kind": "ClusterRole", "metadata": {"name": "r"}});
        put(&registry, RBAC, "clusterroles", role).await;
        let (table, user) = (registry.table.load_full(), UserInfo::new("alice", &[]));
        let entry = table.find_any(RBAC, "clusterrolebindings").unwrap();
        let binding = json!({"apiVersion": entry.api_version(), "kind": entry.kind, "metadata": {"name": "b"},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "r"}});
        let mut write = Write { policy, ..Write::own(&registry, entry, &user) };
        let refused = write.create("", binding).await.err().unwrap();
        assert_eq!((refused.code, refused.message.as_str()), (503, "the roles are not up to date yet"));
    }

    #[tokio::test]
    async fn managed_fields_that_are_kept_apart_count_towards_the_depth_limit() {
        let (registry, _data) = lagging_registry();
        let entry = registry.table.load().find_any("", "configmaps").unwrap().clone();
        let schema = apimachinery::schema::Schema::custom(&Value::Null);
        let writer = apimachinery::managed_fields::Writer {
            manager: "m",
            api_version: "v1",
            subresource: "",
            now: "2026-01-01T00:00:00Z",
            reset_fields: &[],
        };

        for depth in DEPTH_MAX - 8..=DEPTH_MAX {
            let mut object = (0..depth).fold(json!(1), |inner, _| json!({"a": inner}));
            apimachinery::managed_fields::update(None, &mut object, &schema, &writer);
            let fits = Extent::of(&object).check().is_ok();
            assert_eq!(fits, depth + MANAGED_FIELDS_LEVELS <= DEPTH_MAX, "{depth}");

            let managed = meta::clear(&mut object, "managedFields").unwrap().to_string();
            let encoded = encode_with(&entry, &mut object, Some(&managed));
            assert_eq!(check_limits(&encoded, &object, None).is_ok(), fits, "{depth}");
        }
    }

    #[test]
    fn managed_fields_are_serialized_in_field_order() {
        for metadata in [
            json!({"annotations": {}, "labels": {"a": "b"}, "name": "x", "uid": "u"}),
            json!({"labels": {"a": "b"}}),
            json!({"name": "x"}),
            json!({}),
        ] {
            let mut out = Vec::new();
            write_metadata(&mut out, metadata.as_object().unwrap(), "[1]");
            let mut want = metadata.clone();
            want["managedFields"] = json!([1]);
            assert_eq!(String::from_utf8(out).unwrap(), want.to_string());
        }
    }

    #[tokio::test]
    async fn a_replaced_status_has_the_same_owners_as_a_patched_one() {
        let (registry, _data) = lagging_registry();
        let table = registry.table.load_full();
        let user = UserInfo::default();
        let mut write = Write::own(&registry, table.find_any("apps", "deployments").unwrap(), &user);
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let mut deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
                "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
        apimachinery::defaults::apply(&mut deployment, write.entry.strategy.schema().unwrap());
        let mut stored = write.create("n", deployment).await.unwrap().object;

        write.subresource = "status";
        for (manager, status, note) in [
            ("one", json!({"replicas": 2, "readyReplicas": 1}), "first"),
            ("two", json!({"replicas": 3, "readyReplicas": 1}), "first"),
            ("three", json!({"replicas": 3, "readyReplicas": 1}), "first"),
            ("two", json!({"replicas": 3}), "first"),
            ("two", json!({"replicas": 4}), "second"),
        ] {
            let mut sent = stored.to_value().unwrap();
            sent["status"] = status;
            sent["metadata"]["annotations"] = json!({"note": note});
            write.manager = manager.to_owned();

            write.dry_run = true;
            let patch =
                |_: &Value| -> Result<(Value, Vec<String>), Status> { Ok((sent.clone(), Vec::new())) };
            let patched =
                write.update("n", "d", Change::With(&patch)).await.unwrap().object.to_value().unwrap();
            write.dry_run = false;
            stored = write.update("n", "d", Change::Replace(&|| Ok(sent.clone()))).await.unwrap().object;
            let replaced = stored.to_value().unwrap();
            assert!(meta::same(&replaced, &patched), "{replaced}\n{patched}");
        }
    }

    #[tokio::test]
    async fn an_unchanged_update_removes_a_terminating_object_that_nothing_holds() {
        let (registry, _data) = lagging_registry();
        let metadata =
            json!({"namespace": "n", "name": "a", "uid": "u", "deletionTimestamp": "2020-01-01T00:00:00Z"});
        let stored = put(&registry, "", "configmaps", json!({"metadata": metadata})).await;
        let entry = registry.table.load().find_any("", "configmaps").unwrap().clone();

        Write::own(&registry, &entry, &UserInfo::default())
            .update("n", "a", Change::Replace(&|| Ok(stored.clone())))
            .await
            .unwrap();
        assert!(registry.read(registry.cache_of(&entry).unwrap(), "n/a").await.unwrap().is_none());
    }
}
