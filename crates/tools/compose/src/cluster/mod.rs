//! A project in its cluster. `survey` and `preflight` only read; `up` and `down` change only objects with the project's
//! label, and only `down --volumes`, `rm -v` and `up -V` delete a service's claim. What a user has added to an
//! object goes only with `down --volumes`.

mod addresses;
pub mod anonymous;
pub mod bind_sources;
mod changes;
pub mod collection;
pub mod copies;
pub mod cp;
pub mod down;
pub mod exec;
pub mod files;
mod https;
pub mod inheritance;
pub mod kept_images;
pub mod logs;
pub mod migration;
pub mod new_images;
pub mod one_off;
mod own_files;
pub mod power;
pub mod preflight;
pub mod project;
pub mod ps;
pub mod relocation;
mod replaced_values;
pub mod rollout;
pub mod sharing;
pub mod sites;
mod stand_in;
pub mod state;
pub mod streams;
pub mod survey;
pub mod up;
pub mod volumes;
