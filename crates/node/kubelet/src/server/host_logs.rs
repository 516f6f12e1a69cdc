//! `/logs`: the files and directory listings of the host's log directory.

use std::fs::File;
use std::io;
use std::path::Path;

use futures::TryStreamExt;
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use super::{Body, full, text};

const BASE: &str = "/var/log";

enum Found {
    Listing(String),
    File(File),
}

pub async fn serve(parts: Vec<String>) -> Response<Body> {
    let found = erased::spawn_blocking(move || find(Path::new(BASE), &parts)).await;
    match found.unwrap_or_else(|error| Err(io::Error::other(error))) {
        Ok(Found::Listing(listing)) => text(StatusCode::OK, listing),
        Ok(Found::File(file)) => text(StatusCode::OK, "").map(|_| stream(file)),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound => text(StatusCode::NOT_FOUND, "404 page not found\n"),
            io::ErrorKind::InvalidInput => text(StatusCode::BAD_REQUEST, error.to_string()),
            io::ErrorKind::PermissionDenied => text(StatusCode::FORBIDDEN, error.to_string()),
            _ => text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        },
    }
}

/// The log of a service that writes a file, or a line that says that there is none.
pub async fn of_service(name: String) -> Body {
    let missing = full(format!("\nlog not found for {name}\n"));
    let found = erased::spawn_blocking(move || find_service(Path::new(BASE), &name)).await;
    found.ok().flatten().map_or(missing, stream)
}

fn find_service(base: &Path, name: &str) -> Option<File> {
    let paths =
        [vec![name.to_owned()], vec![format!("{name}.log")], vec![name.to_owned(), format!("{name}.log")]];
    paths.iter().find_map(|parts| match find(base, parts) {
        Ok(Found::File(file)) => Some(file),
        _ => None,
    })
}

fn stream(file: File) -> Body {
    let chunks = tokio_util::io::ReaderStream::new(tokio::fs::File::from_std(file));
    StreamBody::new(chunks.map_ok(Frame::data)).boxed()
}

fn find(base: &Path, parts: &[String]) -> io::Result<Found> {
    if parts.iter().any(|part| part == ".." || part.is_empty()) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid path"));
    }
    // Pods may write links here. The checks are made on the open file, so that replacing a link gains nothing.
    let handle = open(&base.join(parts.join("/")), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let opened = mounts::path_of(&handle);
    let refuse = |why: String| Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
    if !std::fs::read_link(&opened)?.starts_with(base.canonicalize()?) {
        return refuse(format!("outside of {}", base.display()));
    }
    let kind = std::fs::metadata(&opened)?.file_type();
    if kind.is_file() {
        return File::open(&opened).map(Found::File);
    }
    if !kind.is_dir() {
        return refuse("neither a file nor a directory".into());
    }
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(&opened)?.flatten() {
        let slash = if entry.path().is_dir() { "/" } else { "" };
        let name = format!("{}{slash}", entry.file_name().to_string_lossy());
        lines.push(format!("<a href=\"{name}\">{name}</a>\n"));
    }
    lines.sort();
    Ok(Found::Listing(format!("<pre>\n{}</pre>\n", lines.concat())))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_regular_files_inside_the_log_directory_are_served() {
        let directory = tempfile::tempdir().unwrap();
        let [real, base, secret] = ["real", "log", "secret"].map(|name| directory.path().join(name));
        std::fs::create_dir(&real).unwrap();
        symlink(&real, &base).unwrap();
        for file in [&secret, &base.join("syslog")] {
            std::fs::write(file, "text").unwrap();
        }
        symlink(base.join("syslog"), base.join("inside")).unwrap();
        symlink(&secret, base.join("outside")).unwrap();
        nix::unistd::mkfifo(&base.join("pipe"), Mode::S_IRWXU).unwrap();
        let find = |path: &str| find(&base, &path.split('/').map(str::to_owned).collect::<Vec<_>>());
        for path in ["syslog", "inside"] {
            assert!(matches!(find(path), Ok(Found::File(_))), "{path}");
        }
        assert!(matches!(find("."), Ok(Found::Listing(text)) if text.contains(">syslog<")));
        for path in ["outside", "pipe", "../secret", "/etc"] {
            assert!(find(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_services_file_is_found_in_its_directory() {
        let base = tempfile::tempdir().unwrap();
        std::fs::create_dir(base.path().join("web")).unwrap();
        std::fs::write(base.path().join("web/web.log"), "line").unwrap();
        assert_eq!(io::read_to_string(find_service(base.path(), "web").unwrap()).unwrap(), "line");
        assert!(find_service(base.path(), "..").is_none() && find_service(base.path(), "db").is_none());
    }
}
