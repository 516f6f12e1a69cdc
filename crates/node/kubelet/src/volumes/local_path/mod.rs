//! The directories behind `local-path` persistent volumes. The provisioner, which may run on another machine, creates
//! and deletes them through the kubelet API.

mod deletion;
mod directories;
mod error;
mod location;
mod roots;
pub mod trash;

pub use self::deletion::check as check_deletion;
pub use self::directories::{create, directory};
pub use self::error::Error;
pub use self::location::{is_provisioned, locate, locate_own};
pub use self::roots::Roots;
