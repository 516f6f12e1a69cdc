//! Where a node's images come from.

#![forbid(unsafe_code)]

pub mod access;
mod docker_config;
pub mod logins;
mod names;
mod registries;
mod source;

pub use docker_config::DockerConfig;
pub use names::{full_image_name, repository};
pub use registries::Registries;
pub use source::{ImageSource, Provided};
