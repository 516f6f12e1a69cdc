//! k3s' flags for S3, and the secret that can stand in for them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ValueEnum;

/// Where a request names its bucket.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Lookup {
    /// In the host name for Amazon, Google and Alibaba, otherwise in the path
    Auto,
    /// In the host name
    Dns,
    /// In the path
    Path,
}

// No flag has a default value here, so that one given without `--etcd-s3` is noticed. `hide_env_values` keeps a flag out
// of `/flagz`.
#[derive(Clone, Default, PartialEq, clap::Args)]
pub struct S3Flags {
    /// Copy snapshots to an S3 bucket
    #[arg(long = "etcd-s3", alias = "s3", id = "etcd_s3", value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub enabled: Option<bool>,
    /// Host and port of the S3 service [default: s3.amazonaws.com]
    #[arg(long, alias = "s3-endpoint", value_name = "HOST")]
    pub etcd_s3_endpoint: Option<String>,
    /// File with the CAs of the S3 service [default: the system's]
    #[arg(long, alias = "s3-endpoint-ca", value_name = "FILE")]
    pub etcd_s3_endpoint_ca: Option<PathBuf>,
    /// The same CAs as PEM, from the secret.
    #[arg(skip)]
    pub authorities: Option<String>,
    /// Do not verify the certificate of the S3 service
    #[arg(long, alias = "s3-skip-ssl-verify")]
    pub etcd_s3_skip_ssl_verify: bool,
    /// S3 access key [default: AWS_ACCESS_KEY_ID]
    #[arg(long, alias = "s3-access-key", hide_env_values = true, value_name = "KEY")]
    pub etcd_s3_access_key: Option<String>,
    /// S3 secret key [default: AWS_SECRET_ACCESS_KEY]
    #[arg(long, alias = "s3-secret-key", hide_env_values = true, value_name = "KEY")]
    pub etcd_s3_secret_key: Option<String>,
    /// S3 session token [default: AWS_SESSION_TOKEN]
    #[arg(long, alias = "s3-session-token", hide_env_values = true, value_name = "TOKEN")]
    pub etcd_s3_session_token: Option<String>,
    /// S3 bucket, which must exist
    #[arg(long, alias = "s3-bucket", value_name = "NAME")]
    pub etcd_s3_bucket: Option<String>,
    /// Where requests name the bucket [default: auto]
    #[arg(long, alias = "s3-bucket-lookup-type", value_name = "TYPE", ignore_case = true)]
    pub etcd_s3_bucket_lookup_type: Option<Lookup>,
    /// Region of the bucket [default: the region in Amazon's endpoint, or us-east-1]
    #[arg(long, alias = "s3-region", value_name = "REGION")]
    pub etcd_s3_region: Option<String>,
    /// Folder in the bucket
    #[arg(long, alias = "s3-folder", value_name = "FOLDER")]
    pub etcd_s3_folder: Option<String>,
    /// Number of this server's scheduled snapshots to keep in the bucket; 0 keeps all [default: --etcd-snapshot-retention]
    #[arg(long, alias = "s3-retention", value_name = "N")]
    pub etcd_s3_retention: Option<usize>,
    /// HTTP or SOCKS5 proxy for S3 [default: HTTPS_PROXY or HTTP_PROXY, unless NO_PROXY has the endpoint]
    #[arg(long, alias = "s3-proxy", hide_env_values = true, value_name = "URL")]
    pub etcd_s3_proxy: Option<String>,
    /// Use plain HTTP for S3
    #[arg(long, alias = "s3-insecure")]
    pub etcd_s3_insecure: bool,
    /// Time limit of each S3 request, such as 90s [default: 5m]
    #[arg(long, alias = "s3-timeout", value_name = "DURATION", value_parser = terminal::duration::positive)]
    pub etcd_s3_timeout: Option<Duration>,
    /// Secret in kube-system with the other S3 flags as keys; not read if --etcd-s3-bucket is set
    #[arg(long, alias = "s3-config-secret", value_name = "NAME")]
    pub etcd_s3_config_secret: Option<String>,
}

impl std::fmt::Debug for S3Flags {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("S3Flags").field("bucket", &self.etcd_s3_bucket).finish_non_exhaustive()
    }
}

/// Where the bucket's settings come from.
#[derive(Debug, PartialEq, Eq)]
pub enum Source<'a> {
    Off,
    Flags,
    Secret(&'a str),
}

impl S3Flags {
    pub fn source(&self) -> Result<Source<'_>> {
        let others = S3Flags { enabled: None, etcd_s3_config_secret: None, ..self.clone() };
        let has_others = others != S3Flags::default();

        match (self.enabled, self.etcd_s3_config_secret.as_deref()) {
            (Some(false), _) => Ok(Source::Off),
            (None, None) if !has_others => Ok(Source::Off),
            (None, _) => {
                bail!("the flags --etcd-s3-… need --etcd-s3, or --etcd-s3=false to leave them unused")
            }
            (Some(true), Some(name)) if self.etcd_s3_bucket.is_none() => {
                ensure!(
                    !has_others,
                    "--etcd-s3-config-secret cannot be combined with other --etcd-s3-… flags: put them into the secret"
                );
                Ok(Source::Secret(name))
            }
            (Some(true), _) => Ok(Source::Flags),
        }
    }

    /// Reads the entries of the secret. An empty one is not set, as in k3s' example.
    pub fn from_secret(entries: BTreeMap<String, Vec<u8>>) -> Result<S3Flags> {
        let mut flags = S3Flags { enabled: Some(true), ..S3Flags::default() };
        for (key, value) in entries {
            let value = String::from_utf8(value).map_err(|_| anyhow!("{key} is not text"))?;
            if !value.trim().is_empty() {
                flags.set(&key, value.trim()).with_context(|| key.clone())?;
            }
        }
        Ok(flags)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        let text = Some(value.to_owned());
        match key.strip_prefix("etcd-s3-").unwrap_or_default() {
            "endpoint" => self.etcd_s3_endpoint = text,
            "endpoint-ca" => self.authorities = text,
            "skip-ssl-verify" => self.etcd_s3_skip_ssl_verify = value.parse()?,
            "access-key" => self.etcd_s3_access_key = text,
            "secret-key" => self.etcd_s3_secret_key = text,
            "session-token" => self.etcd_s3_session_token = text,
            "bucket" => self.etcd_s3_bucket = text,
            "bucket-lookup-type" => {
                let lookup =
                    Lookup::from_str(value, true).map_err(|_| anyhow!("expected auto, dns or path"))?;
                self.etcd_s3_bucket_lookup_type = Some(lookup);
            }
            "region" => self.etcd_s3_region = text,
            "folder" => self.etcd_s3_folder = text,
            "retention" => self.etcd_s3_retention = Some(value.parse()?),
            "proxy" => self.etcd_s3_proxy = text,
            "insecure" => self.etcd_s3_insecure = value.parse()?,
            "timeout" => {
                self.etcd_s3_timeout = Some(terminal::duration::positive(value).map_err(anyhow::Error::msg)?)
            }
            _ => bail!("this key is not supported"),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::flags_of;

    #[test]
    fn no_flag_is_left_unused_silently() {
        for (line, want) in [
            ("", Ok(Source::Off)),
            ("--etcd-s3=false --etcd-s3-bucket b", Ok(Source::Off)),
            ("--etcd-s3 --etcd-s3-bucket b", Ok(Source::Flags)),
            ("--s3 --s3-config-secret s", Ok(Source::Secret("s"))),
            ("--etcd-s3 --etcd-s3-config-secret s --etcd-s3-bucket b", Ok(Source::Flags)),
            ("--etcd-s3-bucket b", Err("need --etcd-s3")),
            ("--etcd-s3-config-secret s", Err("need --etcd-s3")),
            ("--etcd-s3 --etcd-s3-config-secret s --etcd-s3-insecure", Err("cannot be combined")),
        ] {
            let flags = flags_of(line).s3;
            match (flags.source(), want) {
                (Ok(source), Ok(want)) => assert_eq!(source, want, "{line}"),
                (Err(error), Err(want)) => assert!(error.to_string().contains(want), "{line}: {error}"),
                (got, _) => panic!("{line}: {got:?}"),
            }
        }
    }

    #[test]
    fn the_secret_has_the_flags_as_keys_and_no_others() {
        let read = |line: &str| {
            let pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
            S3Flags::from_secret(pairs.map(|(key, value)| (format!("etcd-s3-{key}"), value.into())).collect())
        };
        let line =
            "--etcd-s3 --etcd-s3-bucket b --etcd-s3-insecure --etcd-s3-timeout 90s --etcd-s3-retention 2";
        let secret = read("bucket=b\n insecure=true timeout=1m30s retention=2 region= endpoint-ca-name=");
        assert_eq!(secret.unwrap(), flags_of(line).s3);
        for (line, want) in [
            ("endpoint-ca-name=ca", "etcd-s3-endpoint-ca-name: this key is not supported"),
            ("insecure=perhaps", "etcd-s3-insecure: "),
            ("timeout=0", "etcd-s3-timeout: expected a duration"),
        ] {
            let error = format!("{:#}", read(line).unwrap_err());
            assert!(error.contains(want), "{error}");
        }
    }
}
