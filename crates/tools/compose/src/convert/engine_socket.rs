//! What becomes of a service that mounts Docker's socket.

use super::draft::Draft;

/// Parts of images' names, what such a program cannot do, and what replaces it.
const PROGRAMS: [(&str, &str, &str); 7] = [
    (
        "traefik",
        "find routes in labels",
        "Use Traefik's file provider, or replace Traefik with up --host traefik",
    ),
    (
        "nginx-proxy caddy-docker-proxy",
        "find the services",
        "Name them in its configuration, or use up --host",
    ),
    ("watchtower diun whats-up-docker getwud", "see or update their images", "Run isopod update"),
    ("portainer dockge komodo yacht", "show or manage them", "Use isopod console and isopod compose"),
    ("dozzle promtail alloy", "read their logs", "Use isopod compose logs, or the files in /var/log/pods"),
    ("backup", "stop them while it copies their files", "Use isopod backup"),
    ("ofelia autoheal", "run commands in them or restart them", "Use isopod compose exec and restart"),
];

/// Reports the consequences, and returns whether there is a socket to mount.
pub fn check(draft: &mut Draft<'_>, path: &str) -> bool {
    let image = &draft.service.image;
    let known = PROGRAMS.iter().find(|(names, ..)| names.split(' ').any(|name| image.contains(name)));
    let (_, loss, replacement) = known.unwrap_or(&(
        "",
        "list or control them",
        "Use the program's Kubernetes support, or isopod console",
    ));

    // The runtime would create a directory, which keeps Docker from starting.
    let exists = draft.facts.bound_files.contains(path) || !draft.facts.is_local;
    let state = if exists { "does not show" } else { "is missing and left out; it would not show" };
    draft.note(
        "volumes",
        format!("{path} {state} Isopod's containers, so the service cannot {loss}. {replacement}"),
    );
    exists
}
