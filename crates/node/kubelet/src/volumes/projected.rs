//! Volumes whose files the kubelet writes: config maps, secrets, the downward API, and projections of these, of tokens
//! and of certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use async_trait::async_trait;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    ConfigMapVolumeSource, DownwardAPIVolumeFile, DownwardAPIVolumeSource, KeyToPath, Pod,
    ProjectedVolumeSource, SecretVolumeSource,
};

use super::atomic::{self, File, Payload};
use super::failure::SetupError;
use super::objects::{Data, Kind};
use super::setup::{Outcome, Setup, Token, VolumeType};
use super::{in_memory, nested};
use crate::model::mounted::Mounted;
use crate::model::{env, spec};

const DEFAULT_MODE: i32 = 0o644;
const RENEWAL_INTERVAL_MIN: SignedDuration = SignedDuration::from_secs(10);

#[async_trait]
impl VolumeType for ConfigMapVolumeSource {
    fn plugin(&self) -> String {
        "configmap".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (mut payload, mode) = (Payload::new(), self.default_mode.unwrap_or(DEFAULT_MODE));
        setup
            .object(Kind::ConfigMap, &self.name, self.items.as_deref(), mode, self.optional, &mut payload)
            .await?;
        setup.write(&self.plugin(), name, payload)
    }
}

#[async_trait]
impl VolumeType for SecretVolumeSource {
    fn plugin(&self) -> String {
        "secret".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (mut payload, mode) = (Payload::new(), self.default_mode.unwrap_or(DEFAULT_MODE));
        let secret = self.secret_name.as_deref().unwrap_or_default();
        setup.object(Kind::Secret, secret, self.items.as_deref(), mode, self.optional, &mut payload).await?;
        setup.write(&self.plugin(), name, payload)
    }
}

#[async_trait]
impl VolumeType for DownwardAPIVolumeSource {
    fn plugin(&self) -> String {
        "downward-api".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let (mut payload, mode) = (Payload::new(), self.default_mode.unwrap_or(DEFAULT_MODE));
        setup.downward(self.items.as_deref().unwrap_or_default(), mode, &mut payload)?;
        setup.write(&self.plugin(), name, payload)
    }
}

#[async_trait]
impl VolumeType for ProjectedVolumeSource {
    fn plugin(&self) -> String {
        "projected".into()
    }

    async fn set_up(&self, setup: &mut Setup<'_>, name: &str) -> Outcome {
        let payload = setup.projected(name, self).await?;
        setup.write(&self.plugin(), name, payload)
    }
}

impl Setup<'_> {
    fn write(&self, plugin: &str, name: &str, payload: Payload) -> Outcome {
        let path = self.dir(plugin, name);
        let group = self.fs_group();
        let fresh = if in_memory::PLUGINS.contains(&plugin) {
            let is_in_use = self.handle.observed().running().next().is_some();
            let fresh = in_memory::ensure(&self.deps.mounter, &path, is_in_use)?;
            let is_adopted = is_in_use && !self.handle.volumes().contains_key(name);
            if is_adopted && !self.deps.mounter.is_mount_point(&path)? {
                tracing::warn!(
                    volume = %path.display(),
                    "cannot move a volume to tmpfs while its pod runs; its files stay on disk until the pod is restarted"
                );
            }
            fresh
        } else {
            let fresh = !path.exists();
            crate::host::files::ensure_directory(&path)?;
            fresh
        };
        if fresh {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
            if let Some(group) = group {
                std::os::unix::fs::chown(&path, None, Some(group))?;
                fs::set_permissions(&path, fs::Permissions::from_mode(0o2777))?;
            }
        }
        atomic::write(&path, &payload, group)?;
        nested::make_mountpoints(&path, self.pod, name).map_err(SetupError::NestedMountPoints)?;
        // Read-only, whatever the pod asks for: a container could redirect the next update with links.
        Ok(Mounted::new(path, true))
    }

    async fn object(
        &self,
        kind: Kind,
        name: &str,
        items: Option<&[KeyToPath]>,
        mode: i32,
        optional: Option<bool>,
        payload: &mut Payload,
    ) -> Result<(), SetupError> {
        let namespace = spec::namespace(self.pod);
        let optional = optional.unwrap_or(false);
        let data = match self.deps.objects.watch(self.handle, kind, namespace, name).await? {
            Some(data) => data,
            None if optional => Data::new(),
            None => return Err(SetupError::NoObject { kind: kind.name(), name: name.to_owned() }),
        };
        let Some(items) = items.filter(|i| !i.is_empty()) else {
            for (key, data) in data {
                payload.insert(key, File { data, mode: mode as u32, owner: None });
            }
            return Ok(());
        };
        for item in items {
            match data.get(&item.key) {
                Some(data) => {
                    let mode = item.mode.unwrap_or(mode) as u32;
                    payload.insert(item.path.clone(), File { data: data.clone(), mode, owner: None });
                }
                None if optional => {}
                None => return Err(SetupError::NoKey { kind: kind.name(), key: item.key.clone() }),
            }
        }
        Ok(())
    }

    fn downward(
        &self,
        items: &[DownwardAPIVolumeFile],
        mode: i32,
        payload: &mut Payload,
    ) -> Result<(), SetupError> {
        let allocatable = &env::default_limits(self.pod, &self.deps.node.allocatable);
        let facts = env::Facts { host_ips: &self.deps.node.host_ips(), pod_ips: self.pod_ips, allocatable };
        for item in items {
            let text = if let Some(field) = &item.field_ref {
                env::field(self.pod, &field.field_path, &facts)
                    .ok_or_else(|| env::Error::UnsupportedField(field.field_path.clone()))?
            } else if let Some(r) = &item.resource_field_ref {
                let name = r.container_name.as_deref().unwrap_or_default();
                let (_, container) =
                    spec::find(self.pod, name).ok_or_else(|| SetupError::NoContainer(name.to_owned()))?;
                let divisor = r.divisor.as_ref().map(|d| d.0.as_str());
                env::resource(&container, &r.resource, divisor, &facts)
                    .ok_or_else(|| env::Error::UnsupportedResource(r.resource.clone()))?
            } else {
                continue;
            };
            let mode = item.mode.unwrap_or(mode) as u32;
            payload.insert(item.path.clone(), File { data: text.into_bytes(), mode, owner: None });
        }
        Ok(())
    }

    async fn projected(
        &mut self,
        volume: &str,
        source: &ProjectedVolumeSource,
    ) -> Result<Payload, SetupError> {
        let mut payload = Payload::new();
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        for (index, part) in source.sources.iter().flatten().enumerate() {
            if let Some(s) = &part.config_map {
                self.object(Kind::ConfigMap, &s.name, s.items.as_deref(), mode, s.optional, &mut payload)
                    .await?;
            } else if let Some(s) = &part.secret {
                self.object(Kind::Secret, &s.name, s.items.as_deref(), mode, s.optional, &mut payload)
                    .await?;
            } else if let Some(s) = &part.downward_api {
                self.downward(s.items.as_deref().unwrap_or_default(), mode, &mut payload)?;
            } else if let Some(s) = &part.service_account_token {
                let text = self
                    .token(volume, &s.path, s.audience.as_deref().unwrap_or_default(), s.expiration_seconds)
                    .await?;
                payload.insert(s.path.clone(), self.private_file(text, mode));
            } else if let Some(s) = &part.cluster_trust_bundle {
                let text = self.deps.trust_bundles.anchors(&self.deps.client, self.handle, s).await?;
                payload.insert(s.path.clone(), self.private_file(text, mode));
            } else if let Some(s) = &part.pod_certificate {
                let credential =
                    self.deps.pod_certificates.get(self.deps, self.handle, self.pod, volume, index).await?;
                for (path, text) in credential.files(s) {
                    payload.insert(path, self.private_file(text, mode));
                }
            }
        }
        Ok(payload)
    }

    /// A file that only the pod's user and group can read, if the pod names one of them.
    fn private_file(&self, text: String, default_mode: i32) -> File {
        let owner = common_user(self.pod);
        let mode = if owner.is_some() || self.fs_group().is_some() { 0o600 } else { default_mode as u32 };
        File { data: text.into_bytes(), mode, owner }
    }

    async fn token(
        &mut self,
        volume: &str,
        path: &str,
        audience: &str,
        expiration: Option<i64>,
    ) -> Result<String, SetupError> {
        let key = (volume.to_owned(), path.to_owned());
        let now = Timestamp::now();
        if let Some(token) = self.tokens.get(&key).filter(|t| t.due(now) > now) {
            return Ok(token.text.clone());
        }
        let seconds = expiration.unwrap_or(3600);
        let status = match super::csi::tokens::request(&self.deps.client, self.pod, audience, seconds).await {
            Ok(status) => status,
            // The volume's other files stay up to date meanwhile, and the pod can get a new sandbox.
            Err(error) => {
                let Some(old) = self.tokens.get_mut(&key).filter(|old| now < old.expires) else {
                    return Err(error.into());
                };
                tracing::warn!(
                    pod = self.handle.name,
                    volume,
                    %error,
                    "failed to renew a service account token; the pod keeps its current token; will retry"
                );
                (old.issued_at, old.refresh_at) = (old.issued_at.min(now), now + RENEWAL_INTERVAL_MIN);
                return Ok(old.text.clone());
            }
        };
        let text = status["token"].as_str().ok_or(SetupError::NoToken)?.to_owned();
        let expires: Timestamp = status["expirationTimestamp"]
            .as_str()
            .and_then(|t| t.parse().ok())
            .unwrap_or(now + SignedDuration::from_secs(seconds));
        // Renewed when a fifth of the time is left, and once a day in any case.
        // If the API server's clock is ahead, the token expires sooner than it says.
        let life = expires.duration_since(now).min(SignedDuration::from_secs(seconds));
        let refresh_at = now + (life * 4 / 5).min(SignedDuration::from_hours(24)).max(RENEWAL_INTERVAL_MIN);
        self.tokens.insert(key, Token { text: text.clone(), issued_at: now, refresh_at, expires });
        Ok(text)
    }
}

/// The user every container runs as, if it is one and the same.
fn common_user(pod: &Pod) -> Option<u32> {
    let of_pod = spec::spec(pod).security_context.as_ref().and_then(|c| c.run_as_user);
    let mut users = spec::init_containers(pod)
        .iter()
        .chain(&spec::spec(pod).containers)
        .map(|c| c.security_context.as_ref().and_then(|c| c.run_as_user).or(of_pod));
    let first = users.next()??;
    users.all(|u| u == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}
