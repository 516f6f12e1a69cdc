//! The machine and the process: files, mounts, sockets, D-Bus and tasks. Knows nothing of pods.

pub mod beneath;
pub mod bounded;
pub mod clock;
pub mod connections;
pub mod dbus;
pub mod disk_faults;
pub mod files;
pub mod heartbeat;
pub mod locks;
pub mod machine;
pub mod net;
pub mod tasks;
