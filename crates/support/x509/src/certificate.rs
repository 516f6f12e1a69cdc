//! What a certificate says about itself, whoever signed it.

use jiff::Timestamp;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;
use x509_parser::time::ASN1Time;

use crate::{AlternativeNames, Error};

const MALFORMED: Error = Error::Malformed("certificate");

pub struct Certificate {
    pub is_ca: bool,
    pub names: AlternativeNames,
    /// The SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Result<Certificate, Error> {
        let Ok(([], parsed)) = x509_parser::parse_x509_certificate(der) else { return Err(MALFORMED) };
        let names = match parsed.get_extension_unique(&OID_X509_EXT_SUBJECT_ALT_NAME) {
            Ok(Some(extension)) => AlternativeNames::parse(extension.value)?,
            Ok(None) => AlternativeNames::default(),
            Err(_) => return Err(MALFORMED),
        };

        // A certificate that never expires names the last second of 9999, which is beyond the range of timestamps.
        let time = |at: ASN1Time| Timestamp::from_second(at.timestamp()).unwrap_or(Timestamp::MAX);
        Ok(Certificate {
            is_ca: parsed.is_ca(),
            names,
            public_key: parsed.public_key().raw.to_vec(),
            not_before: time(parsed.validity().not_before),
            not_after: time(parsed.validity().not_after),
        })
    }
}
