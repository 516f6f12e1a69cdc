//! Flags for connections and their origins.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};

use super::read_file;
use crate::renewable::NamedCertificate;

#[derive(Clone, Debug, clap::Args)]
pub struct ConnectionFlags {
    /// Certificate and key selected by SNI, as crt,key[:name,…]; `*.` matches one label. The names default to those in the
    /// certificate.
    #[arg(long, value_name = "CRT,KEY[:NAMES]")]
    pub tls_sni_cert_key: Vec<String>,
    /// Regular expressions that match the allowed CORS origins.
    #[arg(long, value_delimiter = ',', value_name = "PATTERNS")]
    pub cors_allowed_origins: Vec<String>,
    /// Directives of the header Strict-Transport-Security, such as max-age=31536000.
    #[arg(long, value_delimiter = ',', value_name = "DIRECTIVES")]
    pub strict_transport_security_directives: Vec<String>,
    /// Fraction of HTTP/2 requests (at most 0.02) that trigger a GOAWAY, so that clients reconnect and spread across the servers
    /// behind a load balancer.
    #[arg(long, default_value_t = 0.0, value_name = "SHARE")]
    pub goaway_chance: f64,
}

/// The value of `--http2-max-streams-per-connection`, unless it is 0. All components declare the flag together, but the
/// others serve no HTTP/2.
#[derive(Clone, Copy, Debug, Default)]
pub struct Http2Streams(pub Option<u32>);

impl clap::FromArgMatches for Http2Streams {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        const FLAG: &str = "http2-max-streams-per-connection";
        let given = matches.try_get_many::<String>(FLAG).ok().flatten();
        let Some(mut given) = given else { return Ok(Http2Streams(None)) };
        let text = given.next_back().map_or("", String::as_str);
        let streams: u32 = text.parse().map_err(|why| {
            let message = format!("invalid value '{text}' for '--{FLAG}': {why}");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, message)
        })?;
        Ok(Http2Streams((streams > 0).then_some(streams)))
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for Http2Streams {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl ConnectionFlags {
    pub(super) fn goaway_chance(&self) -> anyhow::Result<f64> {
        let chance = self.goaway_chance;
        ensure!(
            (0.0..=0.02).contains(&chance),
            "--goaway-chance can not be less than 0 or greater than 0.02"
        );
        Ok(chance)
    }

    /// The files of the certificates that SNI selects, and of their keys.
    pub fn named_certificate_files(&self) -> Vec<PathBuf> {
        let pairs = self.tls_sni_cert_key.iter().filter_map(|value| value.split(':').next());
        pairs.flat_map(|pair| pair.split(',')).map(|path| PathBuf::from(path.trim())).collect()
    }

    /// Reads the certificates that SNI selects.
    pub fn named_certificates(&self) -> anyhow::Result<Vec<NamedCertificate>> {
        let read = |value: &String| {
            let (files, names) = match value.split_once(':') {
                Some((files, names)) => (files, Some(names)),
                None => (value.as_str(), None),
            };
            let (certificate, key) =
                files.split_once(',').context("expected comma separated certificate and key file paths")?;
            let file = |path: &str| read_file("the file", &PathBuf::from(path.trim()));
            let names = names.map(|names| names.split(',').map(|name| name.trim().to_lowercase()).collect());
            ensure!(
                names.as_ref().is_none_or(|names: &Vec<String>| !names.contains(&String::new())),
                "empty names list is not allowed"
            );
            NamedCertificate::new(&file(certificate)?, &file(key)?, names)
        };
        let certificates = self.tls_sni_cert_key.iter().map(|value| read(value).context(value.clone()));
        certificates.collect::<Result<_, _>>().context("--tls-sni-cert-key")
    }
}
