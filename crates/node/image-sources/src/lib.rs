//! Where a node's images come from, and with which logins. The kubelet pulls by these rules, and the tools that ask
//! registries or move images follow them too. This crate itself contacts neither a registry nor a runtime.
//!
//! - [`Registries`] reads the mirrors, TLS settings and logins of `registries.yaml`, and writes containerd's
//!   `hosts.toml` files from them.
//! - [`logins`] finds an image's logins in a pull Secret, and [`DockerConfig`] in the node's `docker login` file.
//! - [`access`] records which login pulled each image, so that a pod without the login cannot use a private image that
//!   is already on the node.
//! - [`ImageSource`] is the trait through which a program gives its kubelet images that are in no registry.

#![forbid(unsafe_code)]

pub mod access;
mod docker_config;
pub mod logins;
mod registries;
mod source;

pub use docker_config::DockerConfig;
pub use registries::Registries;
pub use source::{ImageSource, Provided};
