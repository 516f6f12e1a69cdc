//! A cluster's objects, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::clock::Clock;
use apimachinery::openapi::VERSION;
use apimachinery::resources::ResourceInfo;
use bytes::Bytes;
use kube_apiserver::encryption::{self, Rules, Unopened};
use serde_json::Value;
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

    /// Stores a new value for an object, encrypted as the configuration demands.
    pub(crate) fn replace(&mut self, id: &Id, value: &Value) -> Result<()> {
        let object = self.objects.get_mut(id).with_context(|| format!("{id} does not exist"))?;
        let json = Bytes::from(serde_json::to_vec(value)?);
        let sealed = match self.encryption.as_ref().and_then(|rules| rules.of(&object.stored.key)) {
            Some(rule) => rule.seal(&json, &object.stored.key).with_context(|| format!("encrypt {id}"))?,
            None => None,
        };

        self.revision += 1;
        object.stored.mod_revision = self.revision;
        object.stored.version += 1;
        object.stored.value = sealed.map_or_else(|| json.clone(), Bytes::from);
        object.json = json;
        Ok(())
    }
}

async fn encryption_rules(path: &Path) -> Result<Rules> {
    let context = encryption::Context {
        clock: Clock::system(),
        families: Default::default(),
        tasks: Default::default(),
        epoch: Default::default(),
    };
    Rules::start(&std::fs::read(path)?, &context).await
}
