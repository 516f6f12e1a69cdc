//! Credential verification for images already on the node. An image pulled with a secret is available to pods with the
//! same secret and to pods that can pull it themselves. Pulls and their credentials are recorded below `image_manager`,
//! as upstream does.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use cri::api::{AuthConfig, Image};
use image_name::ImageName;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

const API_VERSION: &str = "kubelet.config.k8s.io/v1beta1";
/// Bounds the secrets added to an image's record by matching a recorded one, since namespaces may churn.
const MATCHED_SECRETS_MAX: usize = 100;

/// Which images already on the node require credential verification.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Policy {
    NeverVerify,
    /// Verify only images that the kubelet pulled.
    #[default]
    NeverVerifyPreloadedImages,
    /// Verify all images except these: names, or prefixes followed by `*`.
    NeverVerifyAllowlistedImages(Vec<String>),
    AlwaysVerify,
}

/// An entry of the allowlist, spelled as the images of Docker Hub that it is compared with.
fn with_full_hub_name(pattern: String) -> String {
    let first = pattern.split('/').next().unwrap_or_default();
    let is_short = !first.is_empty() && !first.contains(['.', ':', '*']) && first != "localhost";
    let pattern = if is_short { format!("docker.io/{pattern}") } else { pattern };
    match pattern.split_once('/') {
        Some(("docker.io" | "index.docker.io", rest)) if rest.contains(['/', '*']) => {
            format!("docker.io/{rest}")
        }
        Some(("docker.io" | "index.docker.io", rest)) => format!("docker.io/library/{rest}"),
        _ => pattern,
    }
}

impl Policy {
    /// From a KubeletConfiguration.
    pub fn parse(name: Option<&str>, allowed: Vec<String>) -> Result<Policy> {
        let policy = match name {
            None | Some("NeverVerifyPreloadedImages") => Policy::default(),
            Some("NeverVerify") => Policy::NeverVerify,
            Some("AlwaysVerify") => Policy::AlwaysVerify,
            Some("NeverVerifyAllowlistedImages") => {
                let allowed: Vec<String> = allowed.into_iter().map(with_full_hub_name).collect();
                for pattern in &allowed {
                    let name = pattern.strip_suffix("/*").unwrap_or(pattern);
                    let example = if name == pattern { name.to_owned() } else { format!("{name}/a") };
                    let is_repository = ImageName::new(&example).full() == Some(format!("{example}:latest"));
                    // A prefix may consist of only a registry.
                    let is_registry =
                        name != pattern && !name.is_empty() && !name.contains(['*', '/', '@', ' ']);
                    ensure!(
                        is_repository || is_registry,
                        "preloadedImagesVerificationAllowlist: {pattern:?} is neither a full image name without tag nor ends with /*"
                    );
                }
                return Ok(Policy::NeverVerifyAllowlistedImages(allowed));
            }
            Some(other) => bail!("imagePullCredentialsVerificationPolicy: unknown policy {other:?}"),
        };
        ensure!(
            allowed.is_empty(),
            "preloadedImagesVerificationAllowlist: needs imagePullCredentialsVerificationPolicy: NeverVerifyAllowlistedImages"
        );
        Ok(policy)
    }

    /// Whether all pods may use an image that was imported under this full name.
    pub fn opens_import(&self, name: &str) -> bool {
        !self.verifies(ImageName::new(name).repository(), false)
    }

    fn verifies(&self, repository: &str, pulled: bool) -> bool {
        match self {
            Policy::NeverVerify => false,
            Policy::NeverVerifyPreloadedImages => pulled,
            Policy::NeverVerifyAllowlistedImages(allowed) => {
                !allowed.iter().any(|pattern| match pattern.strip_suffix('*') {
                    Some(beginning) => repository.starts_with(beginning),
                    None => repository == pattern,
                })
            }
            Policy::AlwaysVerify => true,
        }
    }
}

/// The Secret that a credential came from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Secret {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    /// The hash of user name and password.
    pub credential_hash: String,
}

impl Secret {
    fn is_same_object(&self, other: &Secret) -> bool {
        (&self.uid, &self.namespace, &self.name) == (&other.uid, &other.namespace, &other.name)
    }
}

/// A registry credential. Without a Secret it belongs to the node, and all pods may use it.
#[derive(Clone, Debug)]
pub struct Credential {
    pub login: AuthConfig,
    pub secret: Option<Secret>,
}

impl Credential {
    pub fn of_secret(login: AuthConfig, uid: &str, namespace: &str, name: &str) -> Credential {
        let credential_hash = hash(&format!("{}\0{}", login.username, login.password));
        let secret =
            Secret { uid: uid.into(), namespace: namespace.into(), name: name.into(), credential_hash };
        Credential { login, secret: Some(secret) }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Access {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    kubernetes_secrets: Vec<Secret>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    node_pods_accessible: bool,
}

impl Access {
    /// Records what a Secret holds in place of what it held, which may have been revoked. An unknown Secret is added
    /// only while there are fewer than `max`. Returns whether anything changed.
    fn note(&mut self, secret: &Secret, max: usize) -> bool {
        let known = &mut self.kubernetes_secrets;
        let earlier: Vec<&Secret> = known.iter().filter(|s| s.is_same_object(secret)).collect();
        if earlier == [secret] || earlier.is_empty() && known.len() >= max {
            return false;
        }
        known.retain(|s| !s.is_same_object(secret));
        known.push(secret.clone());
        true
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Pulled {
    kind: String,
    api_version: String,
    last_updated_time: String,
    image_ref: String,
    /// By the image's name without tag and digest.
    credential_mapping: BTreeMap<String, Access>,
    /// All full names by which the image was pulled. `None` if some are unknown, as in a record that was stored without
    /// names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pulled_names: Option<BTreeSet<String>>,
}

impl Pulled {
    fn describe(&mut self, reference: &str, name: &str) {
        if let Some(names) = &mut self.pulled_names {
            names.insert(name.to_owned());
        }
        (self.kind, self.api_version) = ("ImagePulledRecord".into(), API_VERSION.into());
        self.image_ref = reference.to_owned();
        self.last_updated_time = Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    }
}

/// Written before a pull, so that an image is not mistaken for a preloaded one if the kubelet dies during the pull.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Intent {
    kind: String,
    api_version: String,
    image: String,
}

#[derive(Default)]
struct Records {
    /// By the runtime's id of the image.
    pulled: HashMap<String, Pulled>,
    /// How many pulls of an image are under way.
    pulling: HashMap<String, usize>,
    /// Images whose pull was interrupted by a kubelet restart, or could not be recorded.
    interrupted: HashSet<String>,
}

pub struct ImageAccess {
    directory: PathBuf,
    policy: Policy,
    records: Mutex<Records>,
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

fn read_all<T: DeserializeOwned>(directory: &Path) -> Result<Vec<T>> {
    atomic_file::create_directories(directory)
        .with_context(|| format!("creating {}", directory.display()))?;
    let mut all = Vec::new();
    for entry in
        fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))?.flatten()
    {
        let path = entry.path();
        // An interrupted write has left it.
        if entry.file_name().to_str().and_then(atomic_file::target_name).is_some() {
            continue;
        }
        let read = fs::read(&path).map_err(anyhow::Error::from);
        match read.and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(record) => all.push(record),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "failed to read an image pull record")
            }
        }
    }
    Ok(all)
}

impl ImageAccess {
    pub fn open(root_dir: &Path, policy: Policy) -> Result<ImageAccess> {
        let directory = root_dir.join("image_manager");
        let pulled = read_all::<Pulled>(&directory.join("pulled"))?;
        let interrupted = read_all::<Intent>(&directory.join("pulling"))?;
        let records = Records {
            pulled: pulled.into_iter().map(|record| (record.image_ref.clone(), record)).collect(),
            interrupted: interrupted.into_iter().map(|intent| intent.image).collect(),
            pulling: HashMap::new(),
        };
        Ok(ImageAccess { directory, policy, records: Mutex::new(records) })
    }

    pub fn has_interrupted_pulls(&self) -> bool {
        !self.records.lock().interrupted.is_empty()
    }

    /// Resolves pulls that a kubelet restart interrupted, using the images present at startup. An image that is there
    /// was pulled with unknown credentials. One that is missing was not pulled: if it appears later, it was preloaded.
    pub fn settle_interrupted_pulls(&self, present: &[Image]) {
        let mut records = self.records.lock();
        for name in std::mem::take(&mut records.interrupted) {
            let digest = ImageName::new(&name)
                .digest()
                .map(|digest| format!("{}@{digest}", ImageName::new(&name).repository()));
            let is_it = |image: &&Image| {
                image.repo_tags.contains(&name) || digest.iter().any(|name| image.repo_digests.contains(name))
            };
            if let Some(image) = present.iter().find(is_it) {
                let record = records.pulled.entry(image.id.clone()).or_default();
                record.credential_mapping.entry(ImageName::new(&name).repository().to_owned()).or_default();
                record.describe(&image.id, &name);
                if !self.write("pulled", &image.id, record) {
                    records.interrupted.insert(name);
                    continue;
                }
            }
            self.remove("pulling", &name);
        }
    }

    fn path(&self, kind: &str, name: &str) -> PathBuf {
        self.directory.join(kind).join(format!("sha256-{}", hash(name)))
    }

    /// Returns whether the record is on the disk.
    fn write(&self, kind: &str, name: &str, record: &impl Serialize) -> bool {
        let written = serde_json::to_vec(record).map_err(std::io::Error::from);
        if let Err(error) = written.and_then(|text| atomic_file::replace(&self.path(kind, name), &text)) {
            tracing::warn!(image = name, %error, path = %self.path(kind, name).display(), "failed to record which credentials pulled an image");
            return false;
        }
        true
    }

    fn remove(&self, kind: &str, name: &str) {
        // A record that a power cut brings back would lock an image that was imported since.
        let path = self.path(kind, name);
        match fs::remove_file(&path).and_then(|()| atomic_file::sync_parent(&path)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(image = name, %error, path = %path.display(), "failed to remove an image pull record");
            }
            _ => {}
        }
    }

    /// Whether a pod with these credentials may use `image`, which is on the node under the id `reference`, without pulling it.
    pub fn may_use(&self, image: &str, reference: &str, credentials: &[Credential]) -> bool {
        let mut records = self.records.lock();
        // A record that cannot be read still shows that the image was pulled.
        let pulled = records.pulled.contains_key(reference)
            || self.path("pulled", reference).try_exists().unwrap_or(true)
            || records.pulling.contains_key(image)
            || records.interrupted.contains(image);
        if !self.policy.verifies(ImageName::new(image).repository(), pulled) {
            return true;
        }
        let Some(record) = records.pulled.get_mut(reference) else { return false };
        let Some(access) = record.credential_mapping.get_mut(ImageName::new(image).repository()) else {
            return false;
        };
        if access.node_pods_accessible {
            return true;
        }
        let matches = |own: &&Secret| {
            let known = &access.kubernetes_secrets;
            known.iter().any(|s| s.credential_hash == own.credential_hash || s.is_same_object(own))
        };
        let Some(own) = credentials.iter().filter_map(|c| c.secret.as_ref()).find(matches) else {
            return false;
        };
        // Record a rotated or copied Secret, so that it stays valid after the original is deleted.
        if access.note(own, MATCHED_SECRETS_MAX) {
            self.write("pulled", reference, record);
        }
        true
    }

    /// Whether `name` is a tag of `image` that no pull has created. The same image may have been pulled by other names.
    pub fn is_imported_as(&self, name: &str, image: &Image) -> bool {
        let records = self.records.lock();
        let is_tag = image.repo_tags.iter().any(|tag| tag == name);
        if !is_tag || records.pulling.contains_key(name) || records.interrupted.contains(name) {
            return false;
        }

        let record = records.pulled.get(&image.id);
        if let Some(names) = record.and_then(|record| record.pulled_names.as_ref()) {
            return !names.contains(name);
        }
        // The record may be damaged, but a pull also leaves a digest in its repository.
        let own = ImageName::new(name).repository();
        let has_digest = image.repo_digests.iter().any(|digest| ImageName::new(digest).repository() == own);
        !has_digest && record.is_none_or(|record| !record.credential_mapping.contains_key(own))
    }

    /// Whether the policy lets all pods use `image` by this name, because it was imported.
    pub fn is_open_import(&self, name: &str, image: &Image) -> bool {
        self.policy.opens_import(name) && self.is_imported_as(name, image)
    }

    /// Whether the image with this id came from a registry, by any of its names.
    pub fn was_pulled(&self, reference: &str) -> bool {
        self.records.lock().pulled.contains_key(reference)
    }

    /// When the image with this id was last pulled.
    pub fn pulled_at(&self, reference: &str) -> Option<Timestamp> {
        self.records.lock().pulled.get(reference)?.last_updated_time.parse().ok()
    }

    /// Returns whether the pull may go ahead: one that leaves no trace on the disk would open its image to all pods.
    pub fn begin_pull(&self, image: &str) -> bool {
        let mut records = self.records.lock();
        *records.pulling.entry(image.to_owned()).or_default() += 1;
        let intent =
            Intent { kind: "ImagePullIntent".into(), api_version: API_VERSION.into(), image: image.into() };
        self.path("pulling", image).exists()
            || self.write("pulling", image, &intent)
            || self.policy == Policy::NeverVerify
    }

    /// Records a pull's result: the image ID and the accepted credential, or `None` on failure.
    pub fn end_pull(&self, image: &str, pulled: Option<(&str, Option<&Credential>)>) {
        let mut records = self.records.lock();
        if let Some((reference, credential)) = pulled {
            let record = records.pulled.entry(reference.to_owned()).or_insert_with(|| {
                let is_first = !self.path("pulled", reference).exists();
                Pulled { pulled_names: is_first.then(BTreeSet::new), ..Pulled::default() }
            });
            let access =
                record.credential_mapping.entry(ImageName::new(image).repository().to_owned()).or_default();
            match credential.and_then(|c| c.secret.as_ref()) {
                None => *access = Access { node_pods_accessible: true, ..Access::default() },
                Some(secret) if !access.node_pods_accessible => {
                    access.note(secret, usize::MAX);
                }
                Some(_) => {}
            }
            record.describe(reference, image);
            if self.write("pulled", reference, record) {
                records.interrupted.remove(image);
            } else {
                // The intent stays, or the next kubelet would take the image for a preloaded one.
                records.interrupted.insert(image.to_owned());
            }
        }
        let under_way = records.pulling.get(image).copied().unwrap_or_default();
        if under_way > 1 {
            records.pulling.insert(image.to_owned(), under_way - 1);
            return;
        }
        records.pulling.remove(image);
        if !records.interrupted.contains(image) {
            self.remove("pulling", image);
        }
    }

    /// Drops the record of an image that was removed from the node.
    pub fn forget(&self, reference: &str) {
        self.records.lock().pulled.remove(reference);
        self.remove("pulled", reference);
    }
}

/// A pull in progress. Its outcome so far is recorded also if it is cancelled, as when its pod is deleted.
pub struct Pull<'a> {
    access: &'a ImageAccess,
    image: &'a str,
    /// See [`ImageAccess::begin_pull`].
    pub may_go_ahead: bool,
    pulled: Option<(String, Option<Credential>)>,
}

impl<'a> Pull<'a> {
    pub fn begin(access: &'a ImageAccess, image: &'a str) -> Pull<'a> {
        Pull { access, image, may_go_ahead: access.begin_pull(image), pulled: None }
    }

    /// Notes the image's ID and the accepted credential.
    pub fn succeed(&mut self, reference: &str, credential: Option<&Credential>) {
        self.pulled = Some((reference.to_owned(), credential.cloned()));
    }
}

impl Drop for Pull<'_> {
    fn drop(&mut self) {
        let pulled = self.pulled.as_ref().map(|(id, credential)| (id.as_str(), credential.as_ref()));
        self.access.end_pull(self.image, pulled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IMAGE: &str = "registry.test/app:1";

    fn secret(uid: &str, password: &str) -> Vec<Credential> {
        let login = AuthConfig { username: "u".into(), password: password.into(), ..AuthConfig::default() };
        vec![Credential::of_secret(login, uid, "n", "s")]
    }

    #[test]
    fn images_pulled_with_a_secret_are_for_pods_that_have_it() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ImageAccess::open(directory.path(), Policy::default()).unwrap();
        let access = open();
        assert!(access.may_use(IMAGE, "id", &[]), "nobody knows where it is from: it was preloaded");
        access.begin_pull(IMAGE);
        assert!(!access.may_use(IMAGE, "id", &[]), "its pull is under way");
        access.end_pull(IMAGE, Some(("id", Some(&secret("1", "p")[0]))));
        for access in [access, open()] {
            assert!(access.may_use(IMAGE, "id", &secret("1", "p")));
            assert!(access.may_use("registry.test/app:2", "id", &secret("1", "p")), "another tag of it");
            assert!(
                !access.may_use("other.test/app:1", "id", &secret("1", "p")),
                "the same image from elsewhere"
            );
            assert!(!access.may_use(IMAGE, "id", &[]));
            assert!(!access.may_use(IMAGE, "id", &secret("2", "q")));
            assert!(access.was_pulled("id") && !access.was_pulled("imported"));
        }
        let access = open();
        assert!(access.may_use(IMAGE, "id", &secret("2", "p")), "a copy of the secret");
        assert!(access.may_use(IMAGE, "id", &secret("2", "q")), "the copy, with a new password");
        access.begin_pull(IMAGE);
        access.end_pull(IMAGE, Some(("id", None)));
        assert!(open().may_use(IMAGE, "id", &[]), "a pull without any login shows that it is public");
        access.forget("id");
        assert!(open().may_use(IMAGE, "id", &[]));
        assert_eq!(fs::read_dir(directory.path().join("image_manager/pulled")).unwrap().count(), 0);
    }

    #[test]
    fn an_image_that_is_imported_after_a_pull_was_given_up_is_for_all_pods() {
        let directory = tempfile::tempdir().unwrap();
        let access = ImageAccess::open(directory.path(), Policy::default()).unwrap();
        let pull = Pull::begin(&access, IMAGE);
        assert!(!access.may_use(IMAGE, "id", &[]));
        drop(pull);
        assert!(access.may_use(IMAGE, "id", &[]));
        Pull::begin(&access, IMAGE).succeed("id", Some(&secret("1", "p")[0]));
        assert!(!access.may_use(IMAGE, "id", &[]));
        assert_eq!(fs::read_dir(directory.path().join("image_manager/pulling")).unwrap().count(), 0);
    }

    #[test]
    fn an_interrupted_pull_is_remembered() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ImageAccess::open(directory.path(), Policy::default()).unwrap();
        open().begin_pull(IMAGE);
        let access = open();
        assert!(!access.may_use(IMAGE, "id", &[]));
        access.begin_pull(IMAGE);
        access.end_pull(IMAGE, None);
        assert!(!open().may_use(IMAGE, "id", &[]), "a pull that fails says nothing about the earlier one");
        access.begin_pull(IMAGE);
        access.end_pull(IMAGE, Some(("id", None)));
        assert!(open().may_use(IMAGE, "id", &[]));
        assert_eq!(fs::read_dir(directory.path().join("image_manager/pulling")).unwrap().count(), 0);
    }

    #[test]
    fn an_image_that_came_after_an_interrupted_pull_is_a_preloaded_one() {
        let image = Image {
            id: "id".into(),
            repo_tags: vec![IMAGE.into()],
            repo_digests: vec!["registry.test/app@sha256:1".into()],
            ..Image::default()
        };
        for (name, present, may_use) in [
            (IMAGE, &[][..], true),
            (IMAGE, std::slice::from_ref(&image), false),
            ("registry.test/app@sha256:1", std::slice::from_ref(&image), false),
            ("registry.test/app:1@sha256:1", std::slice::from_ref(&image), false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let open = || ImageAccess::open(directory.path(), Policy::default()).unwrap();
            open().begin_pull(name);
            let access = open();
            assert!(access.has_interrupted_pulls());
            access.settle_interrupted_pulls(present);
            for access in [access, open()] {
                assert!(!access.has_interrupted_pulls());
                assert_eq!(access.may_use(name, "id", &[]), may_use, "{name} {}", present.len());
            }
        }
    }

    #[test]
    fn policies_decide_which_images_are_verified() {
        let allowed = || vec!["registry.test/app".to_owned(), "other.test/*".to_owned()];
        for (name, allowed, preloaded, pulled, other) in [
            (None, vec![], true, false, true),
            (Some("NeverVerify"), vec![], true, true, true),
            (Some("AlwaysVerify"), vec![], false, false, false),
            (Some("NeverVerifyAllowlistedImages"), allowed(), true, true, true),
            (Some("NeverVerifyAllowlistedImages"), vec!["other.test/*".into()], false, false, true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let policy = Policy::parse(name, allowed).unwrap();
            let access = ImageAccess::open(directory.path(), policy.clone()).unwrap();
            assert_eq!(access.may_use(IMAGE, "id", &[]), preloaded, "{policy:?}");
            access.begin_pull(IMAGE);
            access.end_pull(IMAGE, Some(("id", Some(&secret("1", "p")[0]))));
            assert_eq!(access.may_use(IMAGE, "id", &[]), pulled, "{policy:?}");
            assert_eq!(access.may_use("other.test/a/b:1", "id2", &[]), other, "{policy:?}");
        }
        for (name, allowed) in [
            ("Sometimes", vec![]),
            ("NeverVerify", allowed()),
            ("NeverVerifyAllowlistedImages", vec!["a.test/b:1".into()]),
            ("NeverVerifyAllowlistedImages", vec!["a.test/b*".into()]),
            ("NeverVerifyAllowlistedImages", vec!["/*".into()]),
        ] {
            assert!(Policy::parse(Some(name), allowed.clone()).is_err(), "{name} {allowed:?}");
        }
    }

    #[test]
    fn a_damaged_record_does_not_open_its_image_to_all_pods() {
        let directory = tempfile::tempdir().unwrap();
        let open = || ImageAccess::open(directory.path(), Policy::default()).unwrap();
        fs::write(open().path("pulled", "id"), "{").unwrap();
        assert!(!open().may_use(IMAGE, "id", &[]));
    }

    #[test]
    fn the_allowlist_may_spell_docker_hub_in_any_way() {
        for (pattern, repository) in [
            ("docker.io/nginx", "docker.io/library/nginx"),
            ("nginx", "docker.io/library/nginx"),
            ("team/app", "docker.io/team/app"),
            ("team/*", "docker.io/team/app"),
            ("docker.io/team/*", "docker.io/team/app"),
            ("index.docker.io/*", "docker.io/team/app"),
        ] {
            let policy = Policy::parse(Some("NeverVerifyAllowlistedImages"), vec![pattern.into()]).unwrap();
            assert!(
                !policy.verifies(repository, true) && policy.verifies("other.test/app", true),
                "{pattern}"
            );
        }
    }

    #[test]
    fn an_image_whose_record_cannot_be_written_is_not_taken_for_preloaded() {
        let dir = tempfile::tempdir().unwrap();
        let open = || ImageAccess::open(dir.path(), Policy::default()).unwrap();
        let access = open();
        let pulled = access.directory.join("pulled");
        let while_unwritable = |work: &dyn Fn()| {
            fs::remove_dir(&pulled).unwrap();
            fs::write(&pulled, "").unwrap();
            work();
            fs::remove_file(&pulled).unwrap();
        };
        while_unwritable(&|| Pull::begin(&access, IMAGE).succeed("id", Some(&secret("1", "p")[0])));
        let access = open();
        assert!(!access.may_use(IMAGE, "id", &[]));
        let present = [Image { id: "id".into(), repo_tags: vec![IMAGE.into()], ..Image::default() }];
        while_unwritable(&|| access.settle_interrupted_pulls(&present));
        assert!(!open().may_use(IMAGE, "id", &[]));
    }

    #[test]
    fn a_pull_that_cannot_be_recorded_does_not_begin() {
        let dir = tempfile::tempdir().unwrap();
        let access = ImageAccess::open(dir.path(), Policy::default()).unwrap();
        assert!(Pull::begin(&access, IMAGE).may_go_ahead);
        fs::remove_dir(access.directory.join("pulling")).unwrap();
        fs::write(access.directory.join("pulling"), "").unwrap();
        assert!(!Pull::begin(&access, IMAGE).may_go_ahead);
    }

    #[test]
    fn the_former_password_of_a_secret_opens_no_image() {
        for pulls_again in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let open = || ImageAccess::open(dir.path(), Policy::default()).unwrap();
            open().end_pull(IMAGE, Some(("id", Some(&secret("1", "old")[0]))));
            if pulls_again {
                open().end_pull(IMAGE, Some(("id", Some(&secret("1", "new")[0]))));
            } else {
                assert!(open().may_use(IMAGE, "id", &secret("1", "new")));
            }
            assert!(!open().may_use(IMAGE, "id", &secret("2", "old")));
            assert!(open().may_use(IMAGE, "id", &secret("2", "new")));
        }
    }

    #[test]
    fn a_pull_locks_no_name_under_which_the_image_was_imported() {
        let names = [IMAGE, "docker.io/library/app:1", "registry.test/app:imported"];
        let image = Image {
            id: "id".into(),
            repo_tags: names.map(String::from).into(),
            repo_digests: vec!["registry.test/app@sha256:1".into()],
            ..Image::default()
        };
        let of_earlier_release = r#"{"imageRef": "id", "credentialMapping": {"registry.test/app": {}}}"#;
        for record in [None, Some(of_earlier_release), Some("")] {
            let directory = tempfile::tempdir().unwrap();
            let open = |policy| ImageAccess::open(directory.path(), policy).unwrap();
            if let Some(record) = record {
                fs::write(open(Policy::default()).path("pulled", "id"), record).unwrap();
            }
            open(Policy::default()).end_pull(IMAGE, Some(("id", Some(&secret("1", "p")[0]))));

            let access = open(Policy::default());
            assert_eq!(
                names.map(|name| access.is_open_import(name, &image)),
                [false, true, record.is_none()]
            );
            assert!(!access.is_open_import("docker.io/library/sha256:id", &image), "named by its ID");
            assert!(!open(Policy::AlwaysVerify).is_open_import(names[1], &image));
        }
    }
}
