//! The names and labels of a project's objects. Claims are found again by them, so they must never change.

use sha2::{Digest, Sha256};

pub use application::compose::{
    LAST_COMMAND, ONE_OFF, REVISION, REVISION_IMAGE, SETTINGS, SITE, STOPPED, TAGGED_IMAGE, VOLUME_NAME,
};
pub use pod_options::{GROUP_LABEL as PROJECT_LABEL, MEMBER_LABEL as SERVICE_LABEL};

pub const NETWORK_LABEL_PREFIX: &str = "network.compose.isopod.io/";
/// On a workload: the workloads that it depends on, separated by commas.
pub const DEPENDS_ON: &str = "compose.isopod.io/depends-on";
/// On a workload: its service's `depends_on` as JSON, for commands that run without the file.
pub const CONDITIONS: &str = "compose.isopod.io/conditions";
/// On the namespace, before the name of a Service: the address that it had at its last `down`.
pub const ADDRESS_PREFIX: &str = "address.compose.isopod.io/";
/// On the namespace, before the name of a workload: its image and its [`TAGGED_IMAGE`] at `down`, with a space between.
pub const IMAGE_PREFIX: &str = "image.compose.isopod.io/";
/// On the namespace, before the name of a claim: when the user last removed that volume, as an RFC 3339 time.
pub const REMOVED_PREFIX: &str = "removed.compose.isopod.io/";
/// On the claim of an anonymous volume: the image of its service at the last `up`.
pub const LAST_IMAGE: &str = "compose.isopod.io/last-image";
/// On a claim that `down --volumes` keeps.
pub const EXTERNAL: &str = "compose.isopod.io/external";
/// On the Secret of a secret or config: the file that `up` read.
pub const SOURCE_FILE: &str = "compose.isopod.io/file";

/// A StatefulSet's name must leave room for a hash in a label.
const NAME_BYTES_MAX: usize = 52;

pub fn digest(text: &str) -> String {
    format!("{:.10}", hex::encode(Sha256::digest(text)))
}

/// The Secret with a service's copy of one of the `secrets` or `configs`.
pub fn file_secret(service: &str, section: &str, key: &str) -> String {
    format!("{}.{section}.{}", object_name(service), object_name(key))
}

/// A valid name for any kind of object. Different texts may share one, as `a_b` and `a-b` do.
pub fn object_name(text: &str) -> String {
    let name = text.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    match name.trim_matches('-') {
        "" => digest(text),
        name if name.len() > NAME_BYTES_MAX => format!("{}-{}", &name[..NAME_BYTES_MAX - 11], digest(text)),
        name => name.to_owned(),
    }
}

/// The claim of the anonymous volume that a service has at `target`.
pub fn anonymous_claim(service: &str, target: &str) -> String {
    format!("{}-{}", object_name(service), digest(target))
}

/// The claim of that volume if the service has several replicas. Each has a directory there, named by its number from 0.
pub fn replicas_claim(service: &str, target: &str) -> String {
    anonymous_claim(service, &format!("replicas {target}"))
}

/// The service of an anonymous volume, whose claim is named after that service and a [`digest`].
pub fn owner_of_anonymous(claim: &str) -> Option<&str> {
    let (service, end) = claim.rsplit_once('-')?;
    (end.len() == digest("").len() && end.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(service)
}
