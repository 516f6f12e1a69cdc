//! When the CA wants a certificate renewed, by ACME Renewal Information (ARI, RFC 9773).
//!
//! The answers are only in memory. The moment within a window follows from the certificate, so every server picks the
//! same one.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Request, Response};
use instant_acme::CertificateIdentifier;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use rustls_pki_types::Der;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use x509_parser::extensions::ParsedExtension;

use super::order::{Config, retry_after};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
/// The time until the next question, unless the CA gives one.
const ASK_AGAIN: i64 = 6 * HOUR;
const ASK_AGAIN_MAX: i64 = 24 * HOUR;
/// After the CA could not be reached, it is asked about no certificate for this long.
const PAUSE: i64 = 10 * MINUTE;
/// Namespaces write their Secrets, so they could make up any number of certificates.
const QUESTIONS_PER_MINUTE: u32 = 30;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// What ARI needs of a certificate. Times are seconds since 1970.
pub struct Renewable {
    pub id: CertificateIdentifier<'static>,
    not_before: i64,
    not_after: i64,
}

impl Renewable {
    /// Reads the first certificate of a chain in PEM.
    pub fn read(chain: &[u8]) -> Option<Renewable> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(chain).ok()?;
        let certificate = pem.parse_x509().ok()?;
        let authority =
            certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
                _ => None,
            })?;

        Some(Renewable {
            id: CertificateIdentifier::new(
                Der::from_slice(authority.0),
                Der::from_slice(certificate.raw_serial()),
            ),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
        })
    }

    /// A moment in the window, which leaves a tenth of the lifetime for retries. `None` if the window is empty.
    fn moment_in(&self, window: &Window) -> Option<i64> {
        let start = window.start.0.as_second();
        let length = Some(window.end.0.as_second() - start).filter(|length| *length > 0)?;
        let chance = Sha256::digest(self.id.to_string()).first_chunk().copied().map_or(0, u32::from_be_bytes);

        let latest = self.not_after - (self.not_after - self.not_before) / 10;
        Some(latest.min(start + i64::from(chance) % length))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Information {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: Time,
    end: Time,
}

#[derive(Default)]
struct Advice {
    renew_at: Option<i64>,
    ask_again: i64,
}

/// The CA's latest advice for each certificate.
#[derive(Default)]
pub struct Renewals {
    by_certificate: HashMap<String, Advice>,
    /// Where the CA gives advice, and until when that is believed.
    url: Option<String>,
    url_expires: i64,
    paused_until: i64,
    /// The current minute, and the number of questions in it.
    minute: i64,
    questions: u32,
}

impl Renewals {
    /// When to renew, or `None` if the CA has not said. Asks it if its last answer is old.
    pub async fn time(&mut self, config: &Config, certificate: &Renewable, now: i64) -> Option<i64> {
        let id = certificate.id.to_string();
        let is_outdated = self.by_certificate.get(&id).is_none_or(|advice| advice.ask_again <= now);

        if is_outdated
            && now < certificate.not_after
            && self.may_ask(now)
            && let Err(error) = self.ask(config, certificate, now).await
        {
            tracing::warn!("failed to ask the ACME CA when to renew certificates: {error:#}");
            self.paused_until = self.paused_until.max(now + PAUSE);
        }
        self.by_certificate.get(&id)?.renew_at
    }

    fn may_ask(&mut self, now: i64) -> bool {
        if self.minute != now / MINUTE {
            (self.minute, self.questions) = (now / MINUTE, 0);
            self.by_certificate.retain(|_, advice| now < advice.ask_again + ASK_AGAIN_MAX);
        }
        self.questions = self.questions.saturating_add(1);
        self.questions <= QUESTIONS_PER_MINUTE && self.paused_until <= now
    }

    async fn ask(&mut self, config: &Config, certificate: &Renewable, now: i64) -> Result<()> {
        if self.url_expires <= now {
            let response = self.get(config, &config.directory, now).await?;
            ensure!(response.status().is_success(), "its directory answers {}", response.status());
            let directory: Directory = serde_json::from_slice(response.body()).context("its directory")?;
            (self.url, self.url_expires) = (directory.renewal_info, now + ASK_AGAIN);
        }
        let Some(url) = &self.url else { return Ok(()) };

        let url = format!("{}/{}", url.trim_end_matches('/'), certificate.id);
        let response = self.get(config, &url, now).await?;
        let information = serde_json::from_slice::<Information>(response.body()).ok();
        let moment = information.and_then(|information| certificate.moment_in(&information.suggested_window));
        tracing::debug!(url, status = %response.status(), ?moment, "asked when to renew a certificate");

        let advice = self.by_certificate.entry(certificate.id.to_string()).or_default();
        advice.renew_at = moment.or(advice.renew_at);
        advice.ask_again =
            now + retry_after(&response, now).unwrap_or(ASK_AGAIN).clamp(MINUTE, ASK_AGAIN_MAX);
        Ok(())
    }

    /// Fails if the CA is in trouble, but not if it only refuses this request.
    async fn get(&mut self, config: &Config, url: &str, now: i64) -> Result<Response<Bytes>> {
        let request = Request::get(url).header(http::header::USER_AGENT, "isopod").body(Bytes::new())?;
        let response = tokio::time::timeout(ANSWER_WITHIN, config.ask(request, ANSWER_WITHIN / 2)).await;
        let response = response.context("no answer in time")??;

        let status = response.status();
        if status.is_server_error() || status == http::StatusCode::TOO_MANY_REQUESTS {
            self.paused_until = now + retry_after(&response, now).unwrap_or(0).min(ASK_AGAIN_MAX);
            anyhow::bail!("it answers {status}");
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fixtures::Hiccups;
    use k8s_openapi::jiff::Timestamp;
    use parking_lot::Mutex;
    use serde_json::json;

    use super::*;
    use crate::privileged::acme::order::Sending;

    const DAY: i64 = 24 * HOUR;

    #[derive(Default)]
    struct Ca {
        has_ari: bool,
        status: u16,
        window: (i64, i64),
        retry_after: &'static str,
        asked: Vec<String>,
    }

    fn ca(window: (i64, i64)) -> (Config, Arc<Mutex<Ca>>) {
        let ca = Arc::new(Mutex::new(Ca { has_ari: true, status: 200, window, ..Ca::default() }));
        let state = ca.clone();
        let answer = Arc::new(move |request: Request<Bytes>| {
            let mut ca = state.lock();
            let time = |seconds| Timestamp::from_second(seconds).unwrap().to_string();
            let (status, body) = match request.uri().path() {
                "/directory" => (200, json!({"renewalInfo": ca.has_ari.then_some("https://ca.test/ari/")})),
                path => {
                    ca.asked.push(path.to_owned());
                    (
                        ca.status,
                        json!({"suggestedWindow": {"start": time(ca.window.0), "end": time(ca.window.1)}}),
                    )
                }
            };
            let head = Response::builder().status(status).header("retry-after", ca.retry_after);
            head.body(Bytes::from(body.to_string())).unwrap()
        });

        let hiccups = Hiccups::from_environment();
        let send = move |request: Request<Bytes>| -> Sending {
            let answer = answer.clone();
            let hiccups = hiccups.clone();
            Box::pin(async move {
                match hiccups.before(request.uri().path()).await {
                    Some(failure) => failure.outcome().map_err(anyhow::Error::msg),
                    None => Ok(answer(request)),
                }
            })
        };

        let dns = dns_challenge::Config::new(Arc::new(|_| unreachable!("no record is changed")));
        (Config { email: None, directory: "https://ca.test/directory".into(), send: Arc::new(send), dns }, ca)
    }

    /// Valid for the first 90 days of 1970.
    fn certificate(serial: &[u8]) -> Renewable {
        let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(1970, 1, 1), rcgen::date_time_ymd(1970, 4, 1));
        params.serial_number = Some(serial.to_vec().into());
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![1, 2, 3]);
        params.use_authority_key_identifier_extension = true;
        let chain = params
            .self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem();
        Renewable::read(chain.as_bytes()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn every_server_renews_at_the_same_moment_of_the_window() {
        let (config, ca) = ca((40 * DAY, 42 * DAY));
        let time = async |serial: &[u8]| Renewals::default().time(&config, &certificate(serial), 0).await;

        let moment = time(&[0x87]).await.unwrap();
        assert!((40 * DAY..42 * DAY).contains(&moment), "{moment}");
        assert_eq!(time(&[0x87]).await, Some(moment));
        assert_ne!(time(&[0x01]).await, Some(moment));
        // A serial number with its top bit set keeps the zero that DER puts before it.
        assert_eq!(ca.lock().asked[0], "/ari/AQID.AIc");

        for (window, want) in [((100 * DAY, 101 * DAY), Some(81 * DAY)), ((DAY, DAY), None)] {
            ca.lock().window = window;
            assert_eq!(time(&[1]).await, want);
        }
        ca.lock().window = (0, 1);
        ca.lock().has_ari = false;
        assert_eq!(time(&[1]).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_ca_is_asked_again_when_it_says_within_a_minute_and_a_day() {
        let certificate = certificate(&[1]);
        for (retry_after, wait) in [
            ("7200", 2 * HOUR),
            ("Thu, 01 Jan 1970 03:00:00 GMT", 3 * HOUR),
            ("", ASK_AGAIN),
            ("1", MINUTE),
            ("9999999", DAY),
        ] {
            let (config, ca) = ca((60 * DAY, 60 * DAY + 1));
            ca.lock().retry_after = retry_after;
            let mut renewals = Renewals::default();
            assert_eq!(renewals.time(&config, &certificate, 0).await, Some(60 * DAY));

            // As after a revocation.
            ca.lock().window = (1, 2);
            assert_eq!(renewals.time(&config, &certificate, wait - 1).await, Some(60 * DAY), "{retry_after}");
            assert_eq!(renewals.time(&config, &certificate, wait).await, Some(1), "{retry_after}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_ca_is_left_alone_and_its_last_advice_holds() {
        let (config, ca) = ca((60 * DAY, 60 * DAY + 1));
        let (mut renewals, first, second) = (Renewals::default(), certificate(&[1]), certificate(&[2]));
        renewals.time(&config, &first, 0).await;

        ca.lock().status = 503;
        ca.lock().retry_after = "60";
        assert_eq!(renewals.time(&config, &first, ASK_AGAIN).await, Some(60 * DAY));
        assert_eq!(renewals.time(&config, &second, ASK_AGAIN + PAUSE - 1).await, None);
        assert_eq!(ca.lock().asked.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn made_up_certificates_cause_few_questions() {
        let (config, ca) = ca((1, 2));
        let mut renewals = Renewals::default();
        for serial in 1..100 {
            renewals.time(&config, &certificate(&[serial]), 0).await;
        }
        assert_eq!(ca.lock().asked.len(), 30);
    }
}
