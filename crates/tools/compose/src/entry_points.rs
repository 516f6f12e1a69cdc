//! Reads what Traefik's own configuration requires of all requests at an entry point, such as a login.
//!
//! Traefik takes that configuration from a file, its arguments or its variables. All three count here, because a
//! restriction too many is noticed, and a missing one is not.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use serde_json::Value;

use crate::file::{FileDefinition, Project, Service};
use crate::model::EntryPoints;

/// The directories in which Traefik's image looks for its file.
const DIRECTORIES: [&str; 3] = ["/etc/traefik", "/root/.config", "/"];
const FILES: [&str; 3] = ["traefik.toml", "traefik.yaml", "traefik.yml"];

/// One of Traefik's options.
struct Setting {
    /// In lower case, such as `entrypoints.web.address`.
    key: String,
    value: String,
}

/// What a container has at a path.
enum Content {
    Text(String),
    Missing,
    /// The path is in a volume, or in a directory that this machine lacks.
    Hidden,
}

/// The restrictions of the project's Traefik services. `None` if it has no such service.
pub fn read(project: &Project) -> Option<EntryPoints> {
    let mut found = None;
    for (name, service) in project.services.iter().filter(|(name, service)| is_traefik(name, service)) {
        let entry_points: &mut EntryPoints = found.get_or_insert_default();
        match settings(project, service) {
            Ok(settings) => settings.iter().for_each(|setting| add(entry_points, setting)),
            Err(error) => entry_points.unreadable = Some(format!("service {name}: {error}")),
        }
    }
    found
}

fn is_traefik(name: &str, service: &Service) -> bool {
    let image = service.image.rsplit('/').next().unwrap_or_default();
    image.split([':', '@']).next() == Some("traefik")
        || name == "traefik"
        || has_entry_points(&inline_settings(service))
}

fn has_entry_points(settings: &[Setting]) -> bool {
    settings.iter().any(|setting| setting.key.starts_with("entrypoints."))
}

fn add(entry_points: &mut EntryPoints, Setting { key, value }: &Setting) {
    let Some((name, option)) = key.strip_prefix("entrypoints.").and_then(|rest| rest.split_once('.')) else {
        return;
    };

    if option.starts_with("http.middlewares") {
        let middlewares = value.split(',').map(str::trim).filter(|item| !item.is_empty());
        entry_points.middlewares.entry(name.to_owned()).or_default().extend(middlewares.map(str::to_owned));
    } else if option == "http.tls.options" && value != "default" {
        entry_points.tls_options.insert(name.to_owned(), value.clone());
    }
}

/// Fails if the service may have settings that cannot be read. The error does not quote the file, which may hold tokens.
fn settings(project: &Project, service: &Service) -> Result<Vec<Setting>> {
    let mut settings = inline_settings(service);
    let named = settings.iter().rfind(|setting| setting.key == "configfile").map(|file| file.value.clone());
    let usual = DIRECTORIES.iter().flat_map(|directory| FILES.map(|file| Path::new(directory).join(file)));

    let mut hidden = named.clone();
    for path in named.iter().map(|file| Path::new("/").join(file)).chain(usual) {
        let unreadable = || format!("cannot read {}", path.display());
        match content(project, service, &path).with_context(unreadable)? {
            Content::Text(text) => {
                flatten("", &parse(&path, &text).with_context(unreadable)?, &mut settings);
                return Ok(settings);
            }
            Content::Hidden if !has_entry_points(&settings) => {
                hidden.get_or_insert_with(|| "its volume".into());
            }
            Content::Hidden | Content::Missing => {}
        }
    }

    let is_built_in = service.build.is_some() && !has_entry_points(&settings);
    match hidden.or_else(|| is_built_in.then(|| "its image".into())) {
        Some(place) => Err(anyhow!("cannot read the configuration in {place}")),
        None => Ok(settings),
    }
}

/// The settings in the service's arguments and variables.
fn inline_settings(service: &Service) -> Vec<Setting> {
    let mut words: Vec<&str> = Vec::new();
    for argument in service.entrypoint.iter().chain(&service.command).flatten() {
        if argument.starts_with("--") {
            words.push(argument);
        } else {
            // A shell's script may start Traefik.
            words.extend(argument.split_whitespace());
        }
    }

    let mut settings = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let Some(flag) = word.trim_start_matches(['"', '\'']).strip_prefix("--") else { continue };
        let next = words.get(index + 1).copied().unwrap_or_default();
        let (key, value) = flag.split_once('=').unwrap_or((flag, next));
        settings.push(Setting { key: key.to_lowercase(), value: value.trim_matches(['"', '\'']).to_owned() });
    }

    for (name, value) in &service.environment {
        if let (Some(key), Some(value)) = (name.to_lowercase().strip_prefix("traefik_"), value) {
            settings.push(Setting { key: key.replace('_', "."), value: value.0.clone() });
        }
    }
    settings
}

fn content(project: &Project, service: &Service, path: &Path) -> Result<Content> {
    for (section, reference) in service.files() {
        let base = if section == "secrets" { "/run/secrets" } else { "/" };
        if Path::new(base).join(reference.target.as_ref().unwrap_or(&reference.source)) == path {
            return Ok(match project.file(section, &reference.source) {
                FileDefinition { file: Some(file), .. } => Content::Text(std::fs::read_to_string(file)?),
                FileDefinition { content: Some(text), .. } => Content::Text(text),
                FileDefinition { .. } => Content::Hidden,
            });
        }
    }

    let mounts: BTreeMap<&Path, _> =
        service.volumes.iter().map(|mount| (Path::new(&mount.target), mount)).collect();
    let Some(mount) = path.ancestors().find_map(|directory| mounts.get(directory)) else {
        return Ok(Content::Missing);
    };
    if mount.kind != "bind" || !Path::new(&mount.source).try_exists()? {
        return Ok(Content::Hidden);
    }

    let mut file = Path::new(&mount.source).to_owned();
    file.extend(path.strip_prefix(&mount.target)?);
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Content::Missing),
        text => Ok(Content::Text(text?)),
    }
}

fn parse(path: &Path, text: &str) -> Option<Value> {
    if path.extension().is_some_and(|extension| extension == "toml") {
        return toml::from_str(text).ok();
    }

    let (json, _) = apimachinery::codec::yaml::to_json(text.as_bytes()).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Adds a setting for each text in `value`, which a file has at `key`.
fn flatten(key: &str, value: &Value, settings: &mut Vec<Setting>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(format!("{key}.{name}").trim_start_matches('.'), field, settings);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| flatten(key, item, settings)),
        Value::String(text) => settings.push(Setting { key: key.to_lowercase(), value: text.clone() }),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::project;

    const YAML: &str = "entryPoints: {webSecure: {http: {middlewares: [auth@docker]}}}";

    fn read_service(mut service: Value) -> EntryPoints {
        service["image"] = json!("docker.io/library/traefik:v3");
        read(&project(json!({"services": {"proxy": service}, "configs": {"main": {"content": YAML}}})))
            .unwrap()
    }

    fn bind(source: &Path, target: &str) -> Value {
        json!([{"type": "bind", "source": source, "target": target}])
    }

    #[test]
    fn middlewares_are_found_wherever_traefik_is_configured() {
        let directory = tempfile::tempdir().unwrap();
        let (yaml, toml) = (directory.path().join("traefik.yml"), directory.path().join("main.toml"));
        std::fs::write(&yaml, YAML).unwrap();
        std::fs::write(&toml, "[entryPoints.websecure.http]\nmiddlewares = ['auth@docker']").unwrap();

        for service in [
            json!({"command": ["--entryPoints.websecure.http.middlewares=auth@docker"]}),
            json!({"command": ["--entrypoints.websecure.http.middlewares", "auth@docker"]}),
            json!({"entrypoint": ["sh", "-c", "traefik --entrypoints.websecure.http.middlewares='auth@docker'"]}),
            json!({"environment": {"TRAEFIK_ENTRYPOINTS_WEBSECURE_HTTP_MIDDLEWARES": "auth@docker"}}),
            json!({"volumes": bind(&yaml, "/traefik.yml")}),
            json!({"volumes": bind(directory.path(), "/etc/traefik")}),
            json!({"volumes": bind(directory.path(), "/own"), "command": ["--configFile=/own/main.toml"]}),
            json!({"configs": [{"source": "main", "target": "/etc/traefik/traefik.yaml"}]}),
        ] {
            let found = json!(read_service(service.clone()));
            assert_eq!(found, json!({"middlewares": {"websecure": ["auth@docker"]}}), "{service}");
        }
    }

    #[test]
    fn a_configuration_that_cannot_be_read_is_not_taken_for_an_empty_one() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("traefik.yml"), "entryPoints: [").unwrap();
        let volume = json!([{"type": "volume", "source": "data", "target": "/etc/traefik"}]);

        for (service, is_unreadable) in [
            (json!({}), false),
            (json!({"volumes": volume, "command": ["--entrypoints.web.address=:80"]}), false),
            (json!({"volumes": volume}), true),
            (json!({"volumes": bind(directory.path(), "/etc/traefik")}), true),
            (json!({"volumes": bind(&directory.path().join("elsewhere"), "/etc/traefik")}), true),
            (json!({"command": ["--configfile=/baked.yml"]}), true),
            (json!({"build": {"context": "."}}), true),
        ] {
            assert_eq!(read_service(service.clone()).unreadable.is_some(), is_unreadable, "{service}");
        }
        assert!(read(&project(json!({"services": {"web": {"image": "traefik/whoami"}}}))).is_none());
    }
}
