//! A cluster's objects, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::clock::Clock;
use apimachinery::openapi::VERSION;
use apimachinery::resources::{self, ResourceInfo};
use bytes::Bytes;
use kube_apiserver::cache::ROOT;
use kube_apiserver::encryption::{self, Rules, Unopened};
use serde_json::{Value, json};
use storage::{KeyValue, Revision};

use crate::decode::{self, Key};
use crate::object::{Id, Object};
use crate::old_versions;
use crate::source::{Contents, Source};

#[derive(Clone, Debug)]
pub struct Config {
    pub source: Source,
    /// The old API server's `--encryption-provider-config`.
    pub encryption_config: Option<PathBuf>,
    /// An existing directory with room for a copy of the store.
    pub scratch: PathBuf,
}

/// What a store held when it was read. It takes about three times the size of the stored values in memory.
#[derive(Default)]
pub struct Cluster {
    pub(crate) revision: Revision,
    pub(crate) objects: BTreeMap<Id, Object>,
    /// Keys that are carried over unread.
    pub(crate) foreign: Vec<KeyValue>,
    /// The objects that cannot be carried over, by the reason.
    pub(crate) refused: BTreeMap<String, Vec<String>>,
    /// Resources that have objects, and that Kubernetes has removed.
    pub(crate) removed: BTreeSet<String>,
    /// The unknown fields below `status`, by resource.
    pub(crate) dropped: BTreeSet<(String, String)>,
    encryption: Option<Rules>,
}

impl Cluster {
    /// Blocks while it reads files. An object that cannot be decoded is no error here, but a refusal in the survey.
    pub async fn read(config: &Config) -> Result<Cluster> {
        let contents = config.source.read(&config.scratch).await?;
        let is_cluster =
            contents.records.iter().any(|record| record.key == "/registry/namespaces/kube-system");
        ensure!(
            is_cluster,
            "the store holds no Kubernetes cluster below /registry: it lacks the namespace kube-system"
        );
        Cluster::decode(contents, config.encryption_config.as_deref()).await
    }

    pub(crate) async fn decode(contents: Contents, encryption_config: Option<&Path>) -> Result<Cluster> {
        let mut cluster = Cluster { revision: contents.revision, ..Cluster::default() };
        if let Some(path) = encryption_config {
            let rules = encryption_rules(path).await.with_context(|| format!("read {}", path.display()))?;
            cluster.encryption = Some(rules);
        }

        for record in contents.records {
            cluster.add(record).await;
        }
        Ok(cluster)
    }

    async fn add(&mut self, stored: KeyValue) {
        let key = String::from_utf8_lossy(&stored.key).into_owned();
        match decode::classify(&key) {
            Key::Object(id, info) => {
                if let Err(error) = self.add_object(&id, info, stored).await {
                    self.refused.entry(format!("{error:#}")).or_default().push(id.to_string());
                }
            }
            Key::Unknown(resource) => {
                let reason = format!("Kubernetes {VERSION} has no resource {resource}");
                self.refused.entry(reason).or_default().push(key);
            }
            Key::Removed(resource) => self.removed.extend([resource.to_owned()]),
            Key::Foreign => self.foreign.push(stored),
            Key::Bookkeeping => tracing::debug!(key, "leaving out a key that only the old servers need"),
        }
    }

    async fn add_object(&mut self, id: &Id, info: Option<&ResourceInfo>, stored: KeyValue) -> Result<()> {
        let plain = self.decrypt(&stored).await?;
        let converted = old_versions::convert(&plain).context("it cannot be converted")?;
        let (json, dropped) = decode::to_json(converted.as_ref().unwrap_or(&plain), info)?;
        self.dropped.extend(dropped.into_iter().map(|field| (id.resource.clone(), field)));

        self.objects.insert(id.clone(), Object { stored, json });
        if converted.is_some() {
            self.replace(id, &self.objects[id].value())?;
        }
        Ok(())
    }

    async fn decrypt(&self, stored: &KeyValue) -> Result<Bytes> {
        let Some(rule) = self.encryption.as_ref().and_then(|rules| rules.of(&stored.key)) else {
            return Ok(stored.value.clone());
        };
        match rule.open(&stored.value, &stored.key).await {
            Ok(opened) => Ok(opened.value.map_or_else(|| stored.value.clone(), Bytes::from)),
            Err(Unopened::Wrong(why) | Unopened::NotNow(why)) => bail!("it cannot be decrypted: {why}"),
        }
    }

    /// The objects of a resource, such as `nodes` or `helmcharts.helm.cattle.io`.
    pub fn objects<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = Value> + 'a {
        self.entries(resource).map(|(_, object)| object)
    }

    pub(crate) fn entries<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = (&'a Id, Value)> {
        let from_first = self.objects.range(Id::new(resource, "", "")..);
        from_first.take_while(move |(id, _)| id.resource == resource).map(|(id, object)| (id, object.value()))
    }

    /// `namespace` is empty for an object that has none.
    pub fn get(&self, resource: &str, namespace: &str, name: &str) -> Option<Value> {
        self.objects.get(&Id::new(resource, namespace, name)).map(Object::value)
    }

    /// A missing object is created with only its metadata. Its resource must be built in, and stored as `v1`.
    pub(crate) fn get_or_create(&mut self, id: &Id) -> Result<Value> {
        if let Some(object) = self.objects.get(id) {
            return Ok(object.value());
        }

        let info = resources::all().iter().find(|info| info.resource == id.resource && info.version == "v1");
        let info = info.with_context(|| format!("{id} cannot be created"))?;
        let mut object = json!({"apiVersion": info.api_version(), "kind": info.kind, "metadata": {
            "name": id.name,
            "uid": uuid::Uuid::new_v4().to_string(),
            "creationTimestamp": format!("{:.0}", jiff::Timestamp::now()),
        }});
        let mut path = id.name.clone();
        if !id.namespace.is_empty() {
            object["metadata"]["namespace"] = id.namespace.as_str().into();
            path = format!("{}/{path}", id.namespace);
        }

        let key = format!("{ROOT}{}/{path}", info.storage_prefix()).into();
        let stored = KeyValue {
            key,
            value: Bytes::new(),
            create_revision: self.revision + 1,
            mod_revision: 0,
            version: 0,
            lease: 0,
        };
        self.objects.insert(id.clone(), Object { stored, json: Bytes::new() });
        self.replace(id, &object)?;
        Ok(object)
    }

    /// Encrypts the objects as another EncryptionConfiguration demands. Their revisions stay.
    pub async fn encrypt_with(&mut self, config: &Path) -> Result<()> {
        let rules = encryption_rules(config).await.with_context(|| format!("read {}", config.display()))?;
        for (id, mut object) in std::mem::take(&mut self.objects) {
            let plain = self.decrypt(&object.stored).await?;
            object.stored.value =
                seal(Some(&rules), &object.stored.key, plain).with_context(|| format!("encrypt {id}"))?;
            self.objects.insert(id, object);
        }
        self.encryption = Some(rules);
        Ok(())
    }

    /// Stores a new value for an object, encrypted as the configuration demands.
    pub(crate) fn replace(&mut self, id: &Id, value: &Value) -> Result<()> {
        let object = self.objects.get_mut(id).with_context(|| format!("{id} does not exist"))?;
        let json = Bytes::from(serde_json::to_vec(value)?);
        let sealed = seal(self.encryption.as_ref(), &object.stored.key, json.clone())
            .with_context(|| format!("encrypt {id}"))?;

        self.revision += 1;
        object.stored.mod_revision = self.revision;
        object.stored.version += 1;
        object.stored.value = sealed;
        object.json = json;
        Ok(())
    }
}

fn seal(rules: Option<&Rules>, key: &[u8], plain: Bytes) -> Result<Bytes> {
    let Some(rule) = rules.and_then(|rules| rules.of(key)) else { return Ok(plain) };
    Ok(rule.seal(&plain, key)?.map_or(plain, Bytes::from))
}

async fn encryption_rules(path: &Path) -> Result<Rules> {
    let context = encryption::Context {
        clock: Clock::system(),
        families: Default::default(),
        tasks: Default::default(),
        epoch: Default::default(),
    };
    Rules::start(&std::fs::read(path)?, None, &context).await
}
