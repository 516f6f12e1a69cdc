//! Keys of annotations that both validation and warnings look for.

pub const APPARMOR_CONTAINER: &str = "container.apparmor.security.beta.kubernetes.io/";
pub const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
