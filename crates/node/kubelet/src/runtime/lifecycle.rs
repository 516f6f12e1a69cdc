//! The `postStart` and `preStop` lifecycle hooks.

use std::time::Duration;

use cri::{Cri, CriError};
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::host::net;

/// Hooks have no timeout field; a hung one ends with its pod or its grace period, which may last days.
const HOOK_TIMEOUT: Duration = Duration::MAX;

/// Why a hook failed, or a probe has nothing to connect to.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid port number: {0}")]
    InvalidPort(i32),
    #[error("couldn't find port: {port:?} in container {container:?}")]
    UnknownPort { port: String, container: String },
    #[error("the pod has no address")]
    NoAddress,
    #[error("HTTP lifecycle hook ({path}) failed: {error}")]
    Http { path: String, error: net::Error },
    #[error(
        "Exec lifecycle hook ({command:?}) failed - error: command exited with {code}, message: {output:?}"
    )]
    Exec { command: Vec<String>, code: i32, output: String },
    #[error("invalid lifecycle handler: none of exec, httpGet and sleep is given")]
    NoHandler,
    #[error(transparent)]
    Runtime(#[from] CriError),
}

/// The number of a port that may be given by its name.
pub fn port(port: &IntOrString, container: &Container) -> Result<u16, Error> {
    let number = match port {
        IntOrString::Int(n) => u16::try_from(*n).ok().filter(|n| *n > 0),
        IntOrString::String(name) => match name.parse() {
            Ok(n) => Some(n),
            Err(_) => container
                .ports
                .iter()
                .flatten()
                .find(|p| p.name.as_deref() == Some(name))
                .and_then(|p| u16::try_from(p.container_port).ok()),
        },
    };
    number.ok_or_else(|| match port {
        IntOrString::Int(n) => Error::InvalidPort(*n),
        IntOrString::String(s) => Error::UnknownPort { port: s.clone(), container: container.name.clone() },
    })
}

pub fn http_target(
    action: &HTTPGetAction,
    container: &Container,
    pod_ip: Option<&str>,
    user_agent: &str,
) -> Result<net::Target, Error> {
    let host = match action.host.as_deref().filter(|h| !h.is_empty()) {
        Some(host) => host.to_owned(),
        None => pod_ip.ok_or(Error::NoAddress)?.to_owned(),
    };
    Ok(net::Target {
        https: action.scheme.as_deref().is_some_and(|s| s.eq_ignore_ascii_case("https")),
        host,
        port: port(&action.port, container)?,
        path: action.path.clone().filter(|p| !p.is_empty()).unwrap_or_else(|| "/".into()),
        headers: action.http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone())).collect(),
        user_agent: user_agent.to_owned(),
    })
}

/// Calls an HTTP hook. Any answer counts as success.
async fn call(mut target: net::Target) -> Result<(), Error> {
    let mut result = net::get(&target, HOOK_TIMEOUT).await;
    if matches!(result, Err(net::Error::NotTls)) {
        // Hooks from older clusters declare HTTPS but serve HTTP. Credentials are not sent in the clear.
        target.https = false;
        target.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        result = net::get(&target, HOOK_TIMEOUT).await;
    }
    result.map(drop).map_err(|error| Error::Http { path: target.path, error })
}

pub async fn run(
    cri: &Cri,
    id: &str,
    container: &Container,
    pod_ip: Option<&str>,
    hook: &LifecycleHandler,
) -> Result<(), Error> {
    if let Some(exec) = &hook.exec {
        let command = exec.command.clone().unwrap_or_default();

        let answer = cri.exec_sync(id, command.clone(), None).await?;
        if answer.exit_code != 0 {
            let mut output = answer.stdout;
            output.extend(answer.stderr);
            let output = String::from_utf8_lossy(&output).into_owned();
            return Err(Error::Exec { command, code: answer.exit_code, output });
        }
        return Ok(());
    }
    if let Some(action) = &hook.http_get {
        return call(http_target(action, container, pod_ip, "kube-lifecycle/1.37")?).await;
    }
    if let Some(sleep) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))).await;
        return Ok(());
    }
    Err(Error::NoHandler)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_hook_that_falls_back_to_http_leaves_its_credentials_out() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = net::Target {
            https: true,
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            path: "/stop".into(),
            headers: vec![("Authorization".into(), "Bearer secret".into())],
            user_agent: "test".into(),
        };
        let server = async {
            let (mut last, mut open) = (String::new(), Vec::new());
            for _ in 0..2 {
                let (mut stream, mut buffer) = (listener.accept().await.unwrap().0, [0; 4096]);
                let length = stream.read(&mut buffer).await.unwrap();
                last = String::from_utf8_lossy(&buffer[..length]).into_owned();
                stream.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await.unwrap();
                open.push(stream);
            }
            Ok::<_, Error>(last)
        };
        let ((), request) = tokio::try_join!(call(target), server).unwrap();
        assert!(request.starts_with("GET /stop") && !request.contains("secret"), "{request}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_http_hook_may_take_days() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = IntOrString::Int(listener.local_addr().unwrap().port().into());
        let action = HTTPGetAction { port, ..HTTPGetAction::default() };
        let target = http_target(&action, &Container::default(), Some("127.0.0.1"), "test").unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(500_000), call(target)).await.is_err());
    }
}
