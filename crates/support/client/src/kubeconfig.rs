//! Kubeconfig files, read as all other configuration files are.

use std::path::Path;

use apimachinery::config_file;
use kube::config::Kubeconfig;

/// Why a kubeconfig cannot be read; names the file.
#[derive(Debug, thiserror::Error)]
pub enum KubeconfigError {
    #[error("read kubeconfig {path}: {source}")]
    Read { path: String, source: std::io::Error },
    #[error("kubeconfig {path}: {source}")]
    Parse { path: String, source: config_file::Problem },
}

/// Parses the text of a kubeconfig.
pub fn parse(text: &[u8]) -> Result<Kubeconfig, config_file::Problem> {
    let file = config_file::read(text)?;
    if file.value.is_null() {
        return Ok(Kubeconfig::default());
    }
    Ok(file.decode_whole::<Kubeconfig>()?.value)
}

/// Reads a kubeconfig. The files it names are relative to it.
pub fn read(path: impl AsRef<Path>) -> Result<Kubeconfig, KubeconfigError> {
    let path = path.as_ref();
    let shown = || path.display().to_string();
    let text = std::fs::read(path).map_err(|source| KubeconfigError::Read { path: shown(), source })?;
    let mut kubeconfig = parse(&text).map_err(|source| KubeconfigError::Parse { path: shown(), source })?;
    let directory = path.parent().unwrap_or(Path::new(""));
    let absolute = |name: &mut Option<String>| {
        if let Some(name) = name {
            // An absolute name replaces the directory.
            *name = directory.join(&*name).to_string_lossy().into_owned();
        }
    };
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        absolute(&mut cluster.certificate_authority);
    }
    for user in kubeconfig.auth_infos.iter_mut().filter_map(|named| named.auth_info.as_mut()) {
        absolute(&mut user.client_certificate);
        absolute(&mut user.client_key);
        absolute(&mut user.token_file);
        // A bare name is looked for in PATH.
        if let Some(exec) = user.exec.as_mut().filter(|e| e.command.as_ref().is_some_and(|c| c.contains('/')))
        {
            absolute(&mut exec.command);
        }
    }
    Ok(kubeconfig)
}

/// How to reach the cluster of the current context. Its `proxy-url` applies, but `HTTPS_PROXY` does not.
pub async fn config(kubeconfig: Kubeconfig) -> Result<kube::Config, kube::config::KubeconfigError> {
    let context =
        kubeconfig.contexts.iter().find(|named| Some(&named.name) == kubeconfig.current_context.as_ref());
    let name = context.and_then(|named| Some(&named.context.as_ref()?.cluster));
    let cluster = kubeconfig.clusters.iter().find(|named| Some(&named.name) == name);
    let proxy = cluster.and_then(|named| named.cluster.as_ref()?.proxy_url.as_ref());
    let names_proxy = proxy.is_some_and(|url| !url.is_empty());

    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &Default::default()).await?;
    config.proxy_url.take_if(|_| !names_proxy);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_files_as_people_save_them() {
        let text = "apiVersion: v1\nkind: Config\ncurrent-context: a\nclusters:\n- name: a\n  cluster:\n    server: https://h\n    \
                    certificate-authority: ca.crt\nusers:\n- name: a\n  user:\n    token: '0644'\n    tokenFile: /t\ncontexts:\n\
                    - name: a\n  context: {cluster: a, user: a}\n";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        let utf16: Vec<u8> =
            [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
        for bytes in
            [text.as_bytes().to_vec(), format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(), utf16]
        {
            std::fs::write(&path, bytes).unwrap();
            let config = read(&path).unwrap();
            let cluster = config.clusters[0].cluster.as_ref().unwrap();
            let authority = directory.path().join("ca.crt").display().to_string();
            assert_eq!(cluster.certificate_authority, Some(authority));
            assert_eq!(config.auth_infos[0].auth_info.as_ref().unwrap().token_file.as_deref(), Some("/t"));
        }
        std::fs::write(&path, "clusters:\n- name: a\n  cluster: https://h\n").unwrap();
        let error = read(&path).unwrap_err().to_string();
        let why = "line 3: clusters[0].cluster: expected an object, found a string";
        assert_eq!(error, format!("kubeconfig {}: {why}", path.display()));
    }
}
